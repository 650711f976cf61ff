//! Keeps the checkpoint of a shutdown from removing WAL.
//!
//! A primary that is cut off cannot know that the standbys will miss this checkpoint. `pg_rewind` then reads from the
//! checkpoint before it. Slots do not keep that WAL, because the standbys have received it.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::mpsc,
    thread,
    time::Duration,
};

use nix::{fcntl::OFlag, sys::signal::Signal};

use crate::postgres::postmaster::{Postmaster, PostmasterError, programs::KEEP_WAL};

/// How long a disk that hangs may delay the shutdown.
const APPEND: Duration = Duration::from_millis(500);

/// A line at the end of `pgcm-main.conf`, which is removed when this is dropped. If the agent dies before that, its next
/// start of the server writes the file anew. A server that something else starts does not read the file.
#[derive(Debug)]
pub(crate) struct KeptWal {
    file: File,
    length_before: u64,
}

impl Drop for KeptWal {
    fn drop(&mut self) {
        let _ = self.file.set_len(self.length_before);
    }
}

impl KeptWal {
    /// Clients are waiting, and the line need not survive a crash. So nothing is synced.
    fn append_to(path: &Path) -> io::Result<Self> {
        let file =
            OpenOptions::new().append(true).custom_flags(OFlag::O_NOFOLLOW.bits()).open(path)?;
        let mut kept = Self { length_before: file.metadata()?.len(), file };
        kept.file.write_all(format!("{KEEP_WAL}\n").as_bytes())?;
        Ok(kept)
    }
}

impl Postmaster {
    /// Lets the server keep all WAL through the shutdown that follows. Returns `None` if the agent has not started it, if
    /// it makes no checkpoints at the moment, or if it is not safe to reload its configuration.
    pub(crate) fn keep_wal(&self) -> Result<Option<KeptWal>, PostmasterError> {
        // With an empty `synchronous_standby_names`, the checkpointer acknowledges all commits that wait for a standby.
        let may_reload = self.has_our_options() && self.altered_sync_names().is_none();
        let checkpointer = self.of_kind("checkpointer").next();
        let Some((pid, _)) = checkpointer.filter(|_| may_reload) else { return Ok(None) };
        let path = self.main_conf();
        let (send, receive) = mpsc::channel();
        let appended = path.clone();
        // This blocks, because callers do other work meanwhile that must come after the request to shut down.
        let kept = thread::Builder::new()
            .spawn(move || send.send(KeptWal::append_to(&appended)))
            .and_then(|_| receive.recv_timeout(APPEND).map_err(|_| io::ErrorKind::TimedOut)?)
            .map_err(|source| PostmasterError::Io { path, source })?;
        // The postmaster would not pass the signal on if it saw the request to shut down first.
        self.signal(pid, Signal::SIGHUP)?;
        Ok(Some(kept))
    }
}
