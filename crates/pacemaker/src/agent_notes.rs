//! What the resource agent tells the supervise of its node. The notes are lost on reboot.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    clock,
    files::{self, Owner},
    root::as_root,
};
use serde::{Serialize, de::DeserializeOwned};

/// The sessions that the last promotion of this node has ended.
pub const ENDED_SESSIONS: &str = "ended";
/// Why this node stayed the primary although Pacemaker demoted it.
pub const STAYED_PRIMARY: &str = "stayed";

pub(crate) fn path(dir: &Path, resource: &str, subject: &str) -> PathBuf {
    dir.join(format!("pgcm-{resource}.{subject}"))
}

/// Replaces the note on `subject`. The file belongs to root, and the group `readers` can read it.
pub fn keep<T: Serialize + ?Sized>(
    dir: &Path,
    resource: &str,
    subject: &str,
    note: &T,
    readers: u32,
) -> io::Result<()> {
    let (path, text) = (path(dir, resource, subject), serde_json::to_string(note)?);
    as_root(|| {
        files::create_public_dir(dir)?;
        files::replace(&path, &text, Owner::Group(readers)).map_err(io::Error::other)
    })?
}

/// Deletes the note on `subject`, if there is one.
pub fn forget(dir: &Path, resource: &str, subject: &str) -> io::Result<()> {
    as_root(|| files::remove(&path(dir, resource, subject)))?
}

/// The note on `subject`. `None` if there is none, or if it cannot be read.
pub fn read<T: DeserializeOwned>(dir: &Path, resource: &str, subject: &str) -> Option<T> {
    files::recall(&path(dir, resource, subject))
}

/// Like [`read`], if the note was written within the last `age`.
pub fn read_recent<T: DeserializeOwned>(
    dir: &Path,
    resource: &str,
    subject: &str,
    age: Duration,
) -> Option<T> {
    let written = fs::metadata(path(dir, resource, subject)).ok()?.modified().ok()?;
    clock::age_of(written).filter(|written| *written <= age)?;
    read(dir, resource, subject)
}
