//! SIGHUP, which must stay ignored if the parent process asked for that.

use std::{env, ffi::CString, io, os::unix::ffi::OsStringExt};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::proc;

/// The signal that the terminal, or its session, was closed.
pub struct Hangup(Option<Signal>);

impl Hangup {
    /// Listens for SIGHUP from now on. If the parent process set it to be ignored, as `nohup` does, it stays ignored:
    /// listening would undo that.
    pub fn listen() -> io::Result<Self> {
        Ok(Self(if Self::is_ignored() { None } else { Some(signal(SignalKind::hangup())?) }))
    }

    fn is_ignored() -> bool {
        let bit = 1 << (SignalKind::hangup().as_raw_value() - 1);
        proc::own_status().is_some_and(|it| it.sigign & bit != 0)
    }

    /// Lets this process and all that it starts outlive their terminal. It starts this program again in the same process, so
    /// call it first.
    pub fn ignore() {
        let Some(own) = env::current_exe().ok().filter(|_| !Self::is_ignored()) else { return };
        let shell = ["sh", "-c", "trap '' HUP; exec \"$@\"", "sh"].map(Into::into);
        let words = shell.into_iter().chain([own.into_os_string()]).chain(env::args_os().skip(1));
        let words = Vec::from_iter(words.filter_map(|it| CString::new(it.into_vec()).ok()));
        // If this fails, a hangup stops the command, and the operator repeats it.
        let _ = nix::unistd::execv(c"/bin/sh", &words);
    }

    /// Waits for the signal.
    pub async fn recv(&mut self) {
        match &mut self.0 {
            Some(signal) => drop(signal.recv().await),
            None => std::future::pending().await,
        }
    }
}
