//! Stores the resource agent's last failure on this node in a file. supervise reports the reason to other nodes.
//! `pgcm status` on this node also shows the commands.

use std::{
    fs::{self, Metadata},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::errno::Errno;
use pgcm_system::{files, root::as_root};
use serde::{Deserialize, Serialize};

use crate::agent_notes::{self, path};

/// The directory where resource agents keep state that may be lost on reboot.
pub const STATE_DIR: &str = "/run/resource-agents";
const SUBJECT: &str = "failure";

/// A failed action of the Postgres resource, as the resource agent records it on its own node.
///
/// Root may run the commands there. They never leave the node, because a command from another machine could come from
/// an attacker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAction {
    pub node: String,
    /// `start`, `monitor`, …
    pub action: String,
    /// The agent's message, or Pacemaker's name of the exit code.
    pub reason: String,
    /// Commands that a person can run, in order.
    pub commands: Vec<String>,
}

/// Stores `failure` until the next one, or until [`forget`]. The file belongs to root, and the group `readers` can
/// read it. Only root can write to the directory.
pub fn keep(dir: &Path, resource: &str, failure: &FailedAction, readers: u32) -> io::Result<()> {
    if as_root(|| unverified(dir, resource))? == Some(serde_json::to_string(failure)?) {
        return Ok(());
    }
    agent_notes::keep(dir, resource, SUBJECT, failure, readers)
}

/// Deletes the last failure.
pub fn forget(dir: &Path, resource: &str) {
    // If this fails, nothing is shown wrongly: the note is shown only while Pacemaker still reports the failure.
    let _ = agent_notes::forget(dir, resource, SUBJECT);
}

/// The resource agent never writes a longer note.
const LONGEST: u64 = 64 << 10;

/// Why the commands of a note are not shown.
#[derive(Debug, thiserror::Error)]
pub enum NoteError {
    #[error("cannot read {path}; run `pgcm status` as root")]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{path} is not a {what} that belongs to root and that only root can write, so its commands may come from \
         someone else; find out who created it, then remove it"
    )]
    Untrusted { path: PathBuf, what: &'static str },
    #[error("{path} has an unknown format; are pgcm and the resource agent the same version?")]
    Content { path: PathBuf, source: serde_json::Error },
}

/// The last failure as JSON, whoever wrote it. Never show its commands to anyone. `None` if it cannot be read.
pub fn unverified(dir: &Path, resource: &str) -> Option<String> {
    files::read(&path(dir, resource, SUBJECT)).ok()
}

/// The last failure with its commands, which a person may run as root. `None` if there is none.
///
/// # Errors
/// [`NoteError`], in particular if anyone other than root could have written the note.
pub fn read(dir: &Path, resource: &str) -> Result<Option<FailedAction>, NoteError> {
    read_of(0, dir, resource)
}

/// Like [`read`], for a note that `owner` must have written.
fn read_of(owner: u32, dir: &Path, resource: &str) -> Result<Option<FailedAction>, NoteError> {
    let path = path(dir, resource, SUBJECT);
    let unread = |source| NoteError::Read { path: path.clone(), source };
    let is_of_owner = |of: &Metadata| of.uid() == owner && of.mode() & 0o022 == 0;
    let file = match files::no_follow().read(true).open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(Errno::ELOOP as i32) => {
            return Err(NoteError::Untrusted { path, what: "regular file" });
        }
        Err(error) => return Err(unread(error)),
    };
    let folder = fs::symlink_metadata(dir).map_err(unread)?;
    if !folder.is_dir() || !is_of_owner(&folder) {
        return Err(NoteError::Untrusted { path: dir.to_owned(), what: "directory" });
    }
    // Check the open file, because that is the one we read.
    let found = file.metadata().map_err(unread)?;
    if !found.is_file() || !is_of_owner(&found) {
        return Err(NoteError::Untrusted { path, what: "regular file" });
    }
    let mut text = String::new();
    file.take(LONGEST).read_to_string(&mut text).map_err(unread)?;
    serde_json::from_str(&text).map(Some).map_err(|source| NoteError::Content { path, source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use nix::{sys::stat::Mode, unistd::mkfifo};

    use super::*;

    const RESOURCE: &str = "Postgresql";

    fn mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
    }

    #[test]
    fn only_a_note_that_nobody_else_can_have_written_is_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let (dir, me) = (dir.path(), nix::unistd::geteuid().as_raw());
        let note = path(dir, RESOURCE, SUBJECT);
        let read = || read_of(me, dir, RESOURCE);
        mode(dir, 0o755);
        assert!(read().expect("none is no error").is_none());

        let failure = FailedAction {
            node: "pg02".to_owned(),
            action: "start".to_owned(),
            reason: "diverged".to_owned(),
            commands: vec!["pg_rewind".to_owned()],
        };
        fs::write(&note, serde_json::to_string(&failure).expect("JSON")).expect("written");
        mode(&note, 0o640);
        assert_eq!(read().expect("trusted"), Some(failure));
        assert!(unverified(dir, RESOURCE).expect("readable").contains("pg_rewind"));

        let refused = |what: &str| {
            let error = read().expect_err(what);
            assert!(matches!(error, NoteError::Untrusted { .. }), "{what}: {error}");
        };
        assert!(read_of(me + 1, dir, RESOURCE).is_err(), "it is of another user");
        mode(&note, 0o660);
        refused("its group can write it");
        mode(&note, 0o640);
        mode(dir, 0o1777);
        refused("everybody can put a file there");
        mode(dir, 0o755);
        let elsewhere = dir.join("elsewhere");
        fs::rename(&note, &elsewhere).expect("moved");
        symlink(&elsewhere, &note).expect("a link");
        refused("it is a link");
        fs::remove_file(&note).expect("removed");
        mkfifo(&note, Mode::from_bits_truncate(0o600)).expect("a pipe");
        refused("it is a pipe");
    }
}
