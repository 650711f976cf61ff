//! Reads files that people name.

mod changes;
mod links;
mod replace;

use std::{
    fs::{self, File, FileType, Metadata, OpenOptions, Permissions},
    io::{self, Read},
    os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    string::FromUtf8Error,
};

use nix::{fcntl::OFlag, unistd::geteuid};
use serde::{Serialize, de::DeserializeOwned};
pub use tempfile::TempDir;

pub use self::{
    changes::on_change,
    replace::{Owner, Prepared, give, prepare, replace, replace_or_overwrite, replace_with_mode},
};

/// The longest file that is read. The configuration of a PgBouncer with half a million databases is shorter.
pub const LONGEST: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read {path}{}", remedy(.source))]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is a {what}; give the path of a regular file")]
    NotRegular { path: PathBuf, what: &'static str },
    #[error(
        "{path} is longer than {} MiB, so pgcm does not read it; give the path of the right file",
        LONGEST >> 20
    )]
    TooLong { path: PathBuf },
    #[error("{path} is not UTF-8 text in line {line}; convert it to UTF-8")]
    NotText { path: PathBuf, line: usize, source: FromUtf8Error },
    #[error(
        "cannot write {path}; the old content is untouched{}",
        mount_remedy(.source)
    )]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "{path} can be read by other users (mode {mode:o}); run: chmod 600 {path} (640 is fine if root owns it)"
    )]
    Exposed { path: PathBuf, mode: u32 },
    #[error(
        "{path} leads to another user's file through a link that root has not made, so root does not read it; \
         give the path of the file itself"
    )]
    ForeignLink { path: PathBuf },
    #[error("{path} is empty; expected a secret")]
    Empty { path: PathBuf },
}

fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; change its owner or permissions, or run this as another user"
        }
        _ => "",
    }
}

/// A file in a container can be a mount point, which no other file can replace.
fn mount_remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ResourceBusy => "; it is a mount point: mount its directory, not the file",
        _ => "",
    }
}

impl FileError {
    /// Whether there is no file with this name.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Read { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// What was `read` from a file that need not exist. `None` if it is missing.
pub fn optional<T>(read: Result<T, FileError>) -> Result<Option<T>, FileError> {
    match read {
        Err(error) if error.is_missing() => Ok(None),
        read => read.map(Some),
    }
}

/// Opens a regular file for reading.
///
/// Anything else is refused at once: a pipe would block the caller, a device may never end, and some devices do
/// something when they are opened.
///
/// # Errors
/// [`FileError::Read`] and [`FileError::NotRegular`].
pub fn open(path: &Path) -> Result<File, FileError> {
    let unreadable = |source| FileError::Read { path: path.to_owned(), source };
    let check = |found: &Metadata| match other_than_file(found.file_type()) {
        Some(what) => Err(FileError::NotRegular { path: path.to_owned(), what }),
        None => Ok(()),
    };
    check(&fs::metadata(path).map_err(unreadable)?)?;
    let flags = (OFlag::O_NONBLOCK | OFlag::O_NOCTTY).bits();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path).map_err(unreadable)?;
    // Another file may have this name now.
    check(&file.metadata().map_err(unreadable)?)?;
    Ok(file)
}

/// Options to open a file in a directory that other users can write to. They follow no symbolic link, and do not wait for
/// the other end of a pipe.
pub fn no_follow() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits());
    options
}

/// The `text` without the byte order mark that some editors put at the beginning of a file.
pub fn without_mark(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// What it is, if it is not a regular file.
fn other_than_file(kind: FileType) -> Option<&'static str> {
    match kind {
        _ if kind.is_file() => None,
        _ if kind.is_dir() => Some("directory"),
        _ if kind.is_fifo() => Some("pipe"),
        _ if kind.is_socket() => Some("socket"),
        _ => Some("device"),
    }
}

/// Reads a regular file of at most [`LONGEST`] bytes.
///
/// # Errors
/// As [`open`], and [`FileError::TooLong`].
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, FileError> {
    read_all(path, open(path)?)
}

fn read_all(path: &Path, file: File) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    // The length of a file can be wrong, and it can grow.
    let read = file.take(LONGEST + 1).read_to_end(&mut bytes);
    let length = read.map_err(|source| FileError::Read { path: path.to_owned(), source })?;
    if length as u64 > LONGEST {
        return Err(FileError::TooLong { path: path.to_owned() });
    }
    Ok(bytes)
}

/// Reads a text file, like [`read_bytes`].
///
/// # Errors
/// As [`read_bytes`], and [`FileError::NotText`].
pub fn read(path: &Path) -> Result<String, FileError> {
    read_opened(path, open(path)?)
}

/// The value that a process has left in a JSON file. `None` if the file is missing or holds something else.
pub fn recall<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_str(&read(path).ok()?).ok()
}

/// Leaves `value` in a file for [`recall`], or removes the file. For what a process can also do without, so a failure is
/// ignored.
pub fn remember<T: Serialize>(path: &Path, value: Option<&T>) {
    match value.and_then(|value| serde_json::to_string(value).ok()) {
        Some(text) => drop(replace(path, text, Owner::Writer)),
        None => drop(remove(path)),
    }
}

/// Like [`read`], for the `file` that [`open`] has returned for `path`.
///
/// # Errors
/// As [`read`].
pub fn read_opened(path: &Path, file: File) -> Result<String, FileError> {
    text(path, read_all(path, file)?)
}

fn text(path: &Path, bytes: Vec<u8>) -> Result<String, FileError> {
    String::from_utf8(bytes).map_err(|source| {
        let good = &source.as_bytes()[..source.utf8_error().valid_up_to()];
        let line = good.split(|&byte| byte == b'\n').count();
        FileError::NotText { path: path.to_owned(), line, source }
    })
}

/// Like [`read`], for a file that people edit. A line that is only a comment may be in Latin-1.
///
/// # Errors
/// As [`read`].
pub fn read_commented(path: &Path) -> Result<String, FileError> {
    let bytes = read_bytes(path)?;
    let mut converted = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|&byte| byte == b'\n') {
        let is_comment = matches!(line.trim_ascii_start(), [b'#' | b';', ..]);
        if is_comment && std::str::from_utf8(line).is_err() {
            converted.extend(line.iter().copied().map(char::from).collect::<String>().bytes());
        } else {
            converted.extend(line);
        }
    }
    text(path, converted)
}

/// Reads a secret from a file that only its owner can read. If root owns the file, its group may read it too, so that
/// several users can share a secret. Postgres has the same rule for keys.
///
/// # Errors
/// As [`read`], and [`FileError::Exposed`] if anyone else has any permission on the file. [`FileError::ForeignLink`] if
/// root would read it for a user who can change the path: pgcm may send the secret to a server of that user.
pub fn read_secret(path: &Path) -> Result<String, FileError> {
    let file = open(path)?;
    let found = file.metadata();
    let found = found.map_err(|source| FileError::Read { path: path.to_owned(), source })?;
    if geteuid().is_root() && links::has_misled(path, &file, found.uid()) {
        return Err(FileError::ForeignLink { path: path.to_owned() });
    }
    let mode = found.permissions().mode() & 0o777;
    let forbidden = if found.uid() == 0 { 0o037 } else { 0o077 };
    if mode & forbidden != 0 {
        return Err(FileError::Exposed { path: path.to_owned(), mode });
    }
    let secret = without_mark(&read_opened(path, file)?).trim().to_owned();
    if secret.is_empty() {
        return Err(FileError::Empty { path: path.to_owned() });
    }
    Ok(secret)
}

/// Creates a directory that every user can enter, whatever the umask of this process is. Does nothing if it exists.
pub fn create_public_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}

/// Creates a temporary directory that only this user can enter. With `tempfile::tempdir`, the umask decides that.
pub fn private_dir() -> io::Result<TempDir> {
    tempfile::Builder::new().prefix("pgcm-").permissions(Permissions::from_mode(0o700)).tempdir()
}

/// Removes a file. It is not an error if there is none.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The path of a file next to `path`, whose name ends in `suffix`. Such files belong to pgcm.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use nix::{sys::stat::Mode, unistd::mkfifo};

    use super::*;

    #[test]
    fn only_regular_files_of_a_sensible_length_are_read() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = |name: &str| dir.path().join(name);
        let _listener = UnixListener::bind(path("socket")).expect("a socket");
        mkfifo(&path("pipe"), Mode::S_IRWXU).expect("a pipe");
        std::os::unix::fs::symlink(path("pipe"), path("link")).expect("a link");
        let zero = Path::new("/dev/zero");
        for (path, kind) in [
            (dir.path(), "directory"),
            (&path("socket"), "socket"),
            (&path("pipe"), "pipe"),
            (&path("link"), "pipe"),
            (zero, "device"),
        ] {
            for error in [read(path).expect_err(kind), read_secret(path).expect_err(kind)] {
                assert!(matches!(error, FileError::NotRegular { what, .. } if what == kind));
            }
        }
        // It needs no space on the disk.
        File::create(path("long")).expect("created").set_len(LONGEST + 1).expect("extended");
        assert!(matches!(read(&path("long")), Err(FileError::TooLong { .. })));
        fs::write(path("latin"), b"f\xfcr").expect("written");
        assert!(matches!(read(&path("latin")), Err(FileError::NotText { .. })));
        fs::write(path("latin"), b"a = \xc3\xbc\n ; f\xfcr\r\n").expect("written");
        assert_eq!(read_commented(&path("latin")).expect("a comment"), "a = ü\n ; für\r\n");
        fs::write(path("latin"), b"# f\xfcr\na = f\xfcr").expect("written");
        assert!(matches!(read_commented(&path("latin")), Err(FileError::NotText { line: 2, .. })));
        assert!(read(&path("missing")).expect_err("missing").is_missing());
        assert!(!read(&path("pipe")).expect_err("a pipe").is_missing());
        assert!(read("/proc/self/status".as_ref()).expect("its length is 0").contains("Pid:"));
    }

    #[test]
    fn a_secret_that_others_can_read_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("token");
        fs::write(&path, "secret\n").expect("writable");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("chmod");
        assert!(matches!(read_secret(&path), Err(FileError::Exposed { mode: 0o644, .. })));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("chmod");
        assert_eq!(read_secret(&path).expect("a secret"), "secret");
    }
}
