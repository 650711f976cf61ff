//! Keeps the checkpoint of a shutdown from removing WAL.
//!
//! A primary that is cut off cannot know that the standbys will miss this checkpoint. `pg_rewind` then reads from the
//! checkpoint before it. Slots do not keep that WAL, because the standbys have received it.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
};

use nix::{fcntl::OFlag, sys::signal::Signal};

use crate::postgres::postmaster::{Postmaster, PostmasterError, programs::KEEP_WAL};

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

impl Postmaster {
    /// Lets the server keep all WAL through the shutdown that follows. Returns `None` if the agent has not started it, or
    /// if it makes no checkpoints at the moment.
    pub(crate) fn keep_wal(&self) -> Result<Option<KeptWal>, PostmasterError> {
        let checkpointer = self.of_kind("checkpointer").next();
        let Some((pid, _)) = checkpointer.filter(|_| self.has_our_options()) else {
            return Ok(None);
        };
        let path = self.main_conf();
        // Clients are waiting, and the line need not survive a crash. So nothing is synced.
        let append = || -> io::Result<KeptWal> {
            let flags = (OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits();
            let file = OpenOptions::new().append(true).custom_flags(flags).open(&path)?;
            let mut kept = KeptWal { length_before: file.metadata()?.len(), file };
            kept.file.write_all(format!("{KEEP_WAL}\n").as_bytes())?;
            Ok(kept)
        };
        let kept = append().map_err(|source| PostmasterError::Io { path: path.clone(), source })?;
        // The postmaster would not pass the signal on if it saw the request to shut down first.
        self.signal(pid, Signal::SIGHUP)?;
        Ok(Some(kept))
    }
}
