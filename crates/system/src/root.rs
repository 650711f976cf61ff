//! Uses root's rights for as short a time as possible.
//!
//! Pacemaker starts the resource agent as root. The agent takes on the rights of the Postgres user before it reads any
//! file ([`take_on`]). It becomes root again only in [`as_root`], for two things: to start a process, and to write to
//! directories that only root can change. So nothing that the Postgres user puts into the data directory, such as a
//! link, can misuse root's rights.
//!
//! To find all code that runs as root, search for the callers of [`as_root`].
//!
//! [`take_on`]: crate::user::Identity::take_on

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, lchown},
    path::{Path, PathBuf},
};

use nix::unistd::{Uid, getegid, geteuid, getresgid, getresuid, setegid, seteuid};

/// Runs `work` as root if root started this process. Otherwise runs it with the rights that the process has.
///
/// The whole process is root during `work`. So `work` may only start a process, or change files in a directory that
/// only root can write to.
///
/// # Errors
/// If the kernel refuses. `work` did not run then.
///
/// # Panics
/// If the process cannot give up root's rights again. Nothing may run with them by accident.
pub fn as_root<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let (uid, gid) = (geteuid(), getegid());
    if uid.is_root() || !getresuid()?.saved.is_root() {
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
    let is_real = |parent: &Path| fs::canonicalize(parent).is_ok_and(|real| real == parent);
    !path.is_symlink()
        && path.parent().is_some_and(|parent| is_real(parent) && is_roots_alone(parent))
}

/// Whether only root can change what is in `directory`, or where its path leads. Parts that do not exist yet are root's.
pub fn is_roots_alone(directory: &Path) -> bool {
    let (mut walked, mut parts) = (PathBuf::new(), directory.components());
    while let Some(part) = parts.next() {
        walked.push(part);
        match fs::symlink_metadata(&walked) {
            Err(error) => return error.kind() == io::ErrorKind::NotFound,
            Ok(found) if found.is_symlink() => {
                // This fails for a loop of links.
                let target = fs::metadata(&walked).and_then(|_| fs::read_link(&walked));
                walked.pop();
                return target.is_ok_and(|target| {
                    is_roots_alone(&walked.join(target).join(parts.as_path()))
                });
            }
            Ok(found) => {
                let others_write = if found.gid() == 0 { 0o002 } else { 0o022 };
                if found.uid() != 0 || found.mode() & others_write != 0 {
                    return false;
                }
            }
        }
    }
    true
}
