//! Lets root change owners and files below directories that another user can change.
//!
//! That user can replace any part of such a path by a link, at any moment, and the kernel follows links in all parts but
//! the last. So root changes an owner only through a descriptor that it has judged, and does the rest as that user.

use std::{
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
};

use nix::{
    fcntl::{AtFlags, OFlag, readlinkat},
    unistd::{AccessFlags, Gid, Uid, access, fchownat, getuid},
};

use crate::user::Identity;

/// A file or directory that stays the same, whatever happens to its path.
#[derive(Debug)]
pub struct Pinned(File);

impl Pinned {
    /// The directory that `path` leads to now.
    pub fn directory(path: &Path) -> io::Result<Self> {
        Self::open(path, OFlag::O_PATH | OFlag::O_DIRECTORY)
    }

    /// The file `name` in this directory, if this process can read it. `None` if it is a link, or has another name too:
    /// then it may be any file of the machine.
    pub fn own_file(&self, name: &Path) -> io::Result<Option<Self>> {
        let file = Self::entry(&descriptor_path(&self.0).join(name))?;
        let found = file.metadata()?;
        if !found.is_file() || found.nlink() > 1 {
            return Ok(None);
        }
        Self::open(&descriptor_path(&file.0), OFlag::empty()).map(Some)
    }

    /// What has this name now, also if it is a link.
    pub(crate) fn entry(path: &Path) -> io::Result<Self> {
        Self::open(path, OFlag::O_PATH | OFlag::O_NOFOLLOW)
    }

    /// Where this link leads.
    pub(crate) fn target(&self) -> io::Result<PathBuf> {
        Ok(readlinkat(&self.0, "")?.into())
    }

    fn open(path: &Path, flags: OFlag) -> io::Result<Self> {
        OpenOptions::new().read(true).custom_flags(flags.bits()).open(path).map(Self)
    }

    /// Where it is now, without any link.
    pub fn real_path(&self) -> io::Result<PathBuf> {
        real_path(&self.0)
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Changes its owner and its group.
    pub fn give(&self, uid: u32, gid: u32) -> io::Result<()> {
        let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
        Ok(fchownat(&self.0, "", uid, gid, AtFlags::AT_EMPTY_PATH)?)
    }
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Where the open `file` is now, without any link.
pub(crate) fn real_path(file: &File) -> io::Result<PathBuf> {
    fs::read_link(descriptor_path(file))
}

/// Gives `path` to `uid` and `gid` if the `borrower` owns it. Anything else at that path stays as it is, so no link gains the
/// borrower a file.
pub fn give_back(path: &Path, borrower: &Identity, uid: u32, gid: u32) -> io::Result<()> {
    let found = match Pinned::entry(path) {
        Err(error)
            if [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory].contains(&error.kind()) =>
        {
            return Ok(());
        }
        found => found?,
    };
    if found.metadata()?.uid() == borrower.uid { found.give(uid, gid) } else { Ok(()) }
}

/// Runs `change`, which creates, replaces or removes `path`. It runs as `user` if that user can change the way there, and
/// otherwise as root. Its argument says whether it runs as root.
///
/// # Errors
/// If this process cannot become the user. `change` did not run then.
pub async fn change_at<T>(
    path: &Path,
    user: &Identity,
    change: impl FnOnce(bool) -> T,
) -> io::Result<T> {
    let directory = path.parent().unwrap_or(path);
    if user.during(async { can_change(directory) }).await? {
        user.during(async { change(false) }).await
    } else {
        Ok(change(true))
    }
}

/// Whether this process can change what is in `directory`, or where its path leads.
fn can_change(directory: &Path) -> bool {
    let (mut walked, mut parts) = (PathBuf::new(), directory.components());
    while let Some(part) = parts.next() {
        walked.push(part);
        // The parts so far are safe, so this process can neither create the next one nor gain access to it.
        let Ok(found) = fs::symlink_metadata(&walked) else { return false };
        if found.is_symlink() {
            // This fails for a loop of links.
            let target = fs::metadata(&walked).and_then(|_| fs::read_link(&walked));
            walked.pop();
            return target
                .map_or(true, |target| can_change(&walked.join(target).join(parts.as_path())));
        }
        if found.uid() == getuid().as_raw() || access(&walked, AccessFlags::W_OK).is_ok() {
            return true;
        }
    }
    false
}
