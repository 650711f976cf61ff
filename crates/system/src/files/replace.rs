//! Replaces files atomically: write a new file next to the old one, fsync, rename.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use crate::files::{FileError, beside, no_follow, other_than_file, remove};

/// Who owns a file after it was replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The same user and group as before.
    Kept,
    /// The user that writes the file. The group stays the same if that user is a member of it.
    Writer,
    /// The user that writes the file, and this group.
    Group(u32),
    /// This user and group. Only root and processes with `CAP_CHOWN` can give a file to another user.
    User { uid: u32, gid: u32 },
}

/// Replaces the content of `path` atomically. A reader sees the old text or the new text, also after a crash.
///
/// An existing file keeps its mode. A new file gets mode 0640 and belongs to the user that writes it. Links are not
/// followed, because other users may write to the directory.
///
/// # Errors
/// [`FileError::Write`], also if the file cannot be given to `owner`. The old file is then unchanged.
pub fn replace(path: &Path, text: impl AsRef<[u8]>, owner: Owner) -> Result<(), FileError> {
    let mode = fs::metadata(path).ok().map(|old| old.permissions());
    replace_with_mode(path, text, owner, mode)
}

/// Like [`replace`] with the same owner. If the disk has no room for a new file, it writes into the old one, which a reader
/// can see half done.
///
/// # Errors
/// As [`replace`].
pub fn replace_or_overwrite(path: &Path, text: &str) -> Result<(), FileError> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    match replace(path, text, Owner::Kept) {
        Err(FileError::Write { path, source })
            if matches!(source.kind(), StorageFull | QuotaExceeded) =>
        {
            overwrite(&path, text.as_bytes()).map_err(|_| FileError::Write { path, source })
        }
        other => other,
    }
}

fn overwrite(path: &Path, text: &[u8]) -> io::Result<()> {
    let file = no_follow().write(true).open(path)?;
    let old = file.metadata()?.len();
    // Only a longer end can need room, so it comes first.
    let end = usize::try_from(old).ok().and_then(|old| text.get(old..)).unwrap_or_default();
    let written = file.write_all_at(end, old).and_then(|()| file.write_all_at(text, 0));
    written.inspect_err(|_| drop(file.set_len(old)))?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

/// Like [`replace`], but the file gets `mode`, if there is one.
///
/// # Errors
/// As [`replace`].
pub fn replace_with_mode(
    path: &Path,
    text: impl AsRef<[u8]>,
    owner: Owner,
    mode: Option<Permissions>,
) -> Result<(), FileError> {
    prepare(path, text, owner, mode)?.replace()
}

/// A new file that has not replaced the old one yet. It is next to the old one, and removed if this value is dropped.
#[derive(Debug)]
pub struct Prepared {
    path: PathBuf,
    new: PathBuf,
    is_placed: bool,
}

/// Writes the file that [`replace_with_mode`] would put into place.
///
/// # Errors
/// As [`replace`].
pub fn prepare(
    path: &Path,
    text: impl AsRef<[u8]>,
    owner: Owner,
    mode: Option<Permissions>,
) -> Result<Prepared, FileError> {
    // After an error, this removes what was written.
    let prepared =
        Prepared { path: path.to_owned(), new: beside(path, ".pgcm-new"), is_placed: false };
    match write_new(&prepared, text.as_ref(), owner, mode) {
        Ok(()) => Ok(prepared),
        Err(source) => Err(FileError::Write { path: path.to_owned(), source }),
    }
}

impl Prepared {
    /// Where the new file is.
    pub fn new_path(&self) -> &Path {
        &self.new
    }

    /// Replaces the old file.
    ///
    /// # Errors
    /// As [`replace`].
    pub fn replace(mut self) -> Result<(), FileError> {
        let replaced = fs::rename(&self.new, &self.path).and_then(|()| {
            self.is_placed = true;
            // The rename itself must survive a power loss.
            File::open(self.path.parent().unwrap_or(Path::new("/")))?.sync_all()
        });
        replaced.map_err(|source| FileError::Write { path: self.path.clone(), source })
    }
}

impl Drop for Prepared {
    fn drop(&mut self) {
        if !self.is_placed {
            // If it cannot be removed, the next write overwrites it.
            let _ = fs::remove_file(&self.new);
        }
    }
}

fn write_new(
    Prepared { path, new, .. }: &Prepared,
    text: &[u8],
    owner: Owner,
    mode: Option<Permissions>,
) -> io::Result<()> {
    // An interrupted write may have left this file.
    remove(new)?;
    let mode = mode.map(|mode| mode.mode() & 0o777);
    let narrow = mode.unwrap_or(0o640) & 0o640;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(narrow).open(new)?;
    file.write_all(text)?;
    if let Some(mode) = mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    give(&file, path, owner)?;
    file.sync_all()
}

/// Gives the file `new` to the `owner` that it must have when it replaces `path`.
///
/// # Errors
/// If this user may not do that, or if `path` is not a file that can be replaced, but for example a device.
pub fn give(new: &File, path: &Path, owner: Owner) -> io::Result<()> {
    // A link itself is replaced.
    let kind =
        fs::symlink_metadata(path).ok().map(|it| it.file_type()).filter(|it| !it.is_symlink());
    if let Some(what) = kind.and_then(other_than_file) {
        return Err(io::Error::other(format!("it is a {what}, not a regular file")));
    }
    let now = new.metadata()?;
    match (owner, fs::metadata(path).ok()) {
        (Owner::Group(group), _) => fchown(new, None, Some(group))?,
        (Owner::User { uid, gid }, _) => fchown(new, Some(uid), Some(gid))?,
        (Owner::Kept, Some(old)) if (old.uid(), old.gid()) != (now.uid(), now.gid()) => {
            fchown(new, Some(old.uid()), Some(old.gid()))?;
        }
        (Owner::Writer, Some(old)) if old.gid() != now.gid() => {
            // The owner can read the file without this.
            let _ = fchown(new, None, Some(old.gid()));
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileTypeExt;

    use nix::{errno::Errno, sys::stat::Mode, unistd::mkfifo};
    use pgcm_testing::Says;

    use super::*;
    use crate::files::read;

    #[test]
    fn a_replaced_file_keeps_its_mode() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("pgbouncer.ini");
        fs::write(&path, "old").expect("writable");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o604)).expect("chmod");
        replace(&path, "new", Owner::Kept).expect("replaced");
        assert_eq!(read(&path).expect("readable"), "new");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o604);
    }

    #[test]
    fn a_file_is_overwritten_by_a_longer_or_shorter_text_but_not_through_a_link() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (path, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&path, "old").expect("writable");
        std::os::unix::fs::symlink(&path, &link).expect("linked");
        for text in ["much longer", "a"] {
            overwrite(&path, text.as_bytes()).expect("written");
            overwrite(&link, b"other").expect_err("a link");
            assert_eq!(read(&path).expect("readable"), text);
        }
    }

    #[test]
    fn a_link_where_the_new_text_is_written_is_not_followed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (path, other) = (dir.path().join("auto.conf"), dir.path().join("other"));
        fs::write(&other, "of somebody else").expect("writable");
        std::os::unix::fs::symlink(&other, beside(&path, ".pgcm-new")).expect("linked");
        replace(&path, "new", Owner::Kept).expect("replaced");
        assert_eq!(read(&path).expect("readable"), "new");
        assert!(!path.is_symlink());
        assert_eq!(read(&other).expect("readable"), "of somebody else");
    }

    #[test]
    fn a_write_that_fails_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("directory");
        fs::create_dir(&path).expect("created");
        let error = replace(&path, "new", Owner::Kept).expect_err("a directory cannot be replaced");
        assert!(error.to_string().says("the old content is untouched"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
    }

    /// Only root can mount a file.
    #[test]
    fn a_file_that_is_mounted_alone_has_a_remedy() {
        let failed = |error: Errno| {
            let source = io::Error::from_raw_os_error(error as i32);
            FileError::Write { path: "/etc/haproxy/haproxy.cfg".into(), source }.to_string()
        };
        assert!(failed(Errno::EBUSY).says("mount its directory"));
        assert!(failed(Errno::EROFS).ends_with("the old content is untouched"));
    }

    /// Root may rename a file to `/dev/null`.
    #[test]
    fn only_a_regular_file_is_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let pipe = dir.path().join("pipe");
        mkfifo(&pipe, Mode::S_IRWXU).expect("a pipe");
        replace(&pipe, "new", Owner::Kept).expect_err("a pipe is not replaced");
        assert!(fs::metadata(&pipe).expect("there").file_type().is_fifo());
    }
}
