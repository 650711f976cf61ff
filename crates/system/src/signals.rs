//! SIGHUP, which must stay ignored if the parent process asked for that.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::proc;

/// The signal that the terminal, or its session, was closed.
pub struct Hangup(Option<Signal>);

impl Hangup {
    /// Listens for SIGHUP from now on. If the parent process set it to be ignored, as `nohup` does, it stays ignored:
    /// listening would undo that.
    pub fn listen() -> io::Result<Self> {
        let kind = SignalKind::hangup();
        let bit = 1 << (kind.as_raw_value() - 1);
        let is_ignored = proc::own_status().is_some_and(|it| it.sigign & bit != 0);
        Ok(Self(if is_ignored { None } else { Some(signal(kind)?) }))
    }

    /// Waits for the signal.
    pub async fn recv(&mut self) {
        match &mut self.0 {
            Some(signal) => drop(signal.recv().await),
            None => std::future::pending().await,
        }
    }
}
