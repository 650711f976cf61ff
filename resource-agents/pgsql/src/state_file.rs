//! Small files that the agent keeps until the next reboot, in Pacemaker's directory for such files.
//!
//! Only root can change that directory, so root can safely write to it.

use std::{fs, io, path::PathBuf, time::Duration};

use pgcm_system::{clock, files, root::as_root};

/// The path of such a file.
pub(crate) struct StateFile(pub(crate) PathBuf);

impl StateFile {
    /// The text of a file that [`Self::write`] has written. `None` if there is none.
    ///
    /// Pacemaker starts the agent with umask 027, so only root can read the file.
    pub(crate) fn read(&self) -> Option<String> {
        as_root(|| files::read(&self.0)).ok()?.ok()
    }

    /// How long ago the file was written. `None` if there is none.
    pub(crate) fn age(&self) -> Option<Duration> {
        clock::age_of(as_root(|| fs::metadata(&self.0)).ok()?.ok()?.modified().ok()?)
    }

    /// Writes `text` to the file.
    ///
    /// # Errors
    /// If the file system refuses.
    pub(crate) fn write(&self, text: &str) -> io::Result<()> {
        as_root(|| {
            self.0.parent().map_or(Ok(()), files::create_public_dir)?;
            fs::write(&self.0, text)
        })?
    }

    /// Removes the file. It is not an error if there is none.
    pub(crate) fn remove(&self) {
        // If the file stays, one monitor too many counts. The next call removes it.
        let _ = as_root(|| fs::remove_file(&self.0));
    }

    /// Whether the last monitor saw the same `text`. If not, writes it down for the next one.
    pub(crate) fn is_unchanged(&self, text: &str) -> bool {
        let is_same = self.read().as_deref() == Some(text);
        if !is_same {
            // If it cannot be written, the next monitor tries again.
            let _ = self.write(text);
        }
        is_same
    }
}
