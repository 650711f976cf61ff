//! Uses root's rights for as short a time as possible.
//!
//! Pacemaker starts the resource agent as root. The agent takes on the rights of the Postgres user before it reads any
//! file ([`take_on`]). It becomes root again only in [`as_root`], for three things: to start a process, to write to
//! directories that only root can change, and to read Pacemaker's own files. So nothing that the Postgres user puts
//! into the data directory, such as a link, can misuse root's rights.
//!
//! To find all code that runs as root, search for the callers of [`as_root`].
//!
//! [`take_on`]: crate::user::Identity::take_on

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, lchown},
    path::Path,
};

use nix::unistd::{Uid, getegid, geteuid, getresgid, getuid, setegid, seteuid};

/// Runs `work` as root if root started this process. Otherwise, and in [`during`], runs it with the rights that the
/// process has.
///
/// The whole process is root during `work`. So `work` may only start a process, or use files in a directory that only
/// root or Pacemaker can write to.
///
/// # Errors
/// If the kernel refuses. `work` did not run then.
///
/// # Panics
/// If the process cannot give up root's rights again. Nothing may run with them by accident.
///
/// [`during`]: crate::user::Identity::during
pub fn as_root<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let (uid, gid) = (geteuid(), getegid());
    if uid.is_root() || !getuid().is_root() {
        return Ok(work());
    }
    seteuid(Uid::from_raw(0))?;
    setegid(getresgid()?.real)?;
    let done = work();
    let given_up = setegid(gid).and_then(|()| seteuid(uid));
    assert!(given_up.is_ok(), "cannot give up the rights of root: {given_up:?}");
    Ok(done)
}

/// Creates the directory `dir` for the user `uid` at a place where only root can create files.
///
/// # Errors
/// If `dir` exists, or if anyone but root could change the path to it. Root would then create the directory wherever
/// that user wants it.
pub fn make_directory_for(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    as_root(|| {
        let parent = fs::canonicalize(dir.parent().unwrap_or(Path::new("/")))?;
        let dir = parent.join(dir.file_name().unwrap_or_default());
        if !is_place_of_root(&dir) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        DirBuilder::new().mode(0o700).create(&dir)?;
        lchown(&dir, Some(uid), Some(gid))
    })?
}

/// Whether only root can change what `path` leads to: it contains no link, and only root can write to its parents.
pub fn is_place_of_root(path: &Path) -> bool {
    let is_roots = |part: &Path| {
        let found = fs::symlink_metadata(part);
        found.is_ok_and(|found| found.is_dir() && found.uid() == 0 && found.mode() & 0o022 == 0)
    };
    !path.is_symlink() && path.parent().is_some_and(|parent| parent.ancestors().all(is_roots))
}
