//! The file by which supervise asks the resource agent to restart the primary in place. Its text is when it expires.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    clock,
    files::{self, FileError, Owner},
    span::millis,
};

/// The request for the Postgres at `port`.
pub fn file_of(port: u16) -> PathBuf {
    format!("/run/pgcm/restart-{port}").into()
}

/// # Errors
/// If the file cannot be written.
pub fn make(file: &Path, lifetime: Duration) -> Result<(), FileError> {
    files::replace(file, (clock::unix_ms() + millis(lifetime)).to_string(), Owner::Writer)
}

/// Removes the request. Returns whether it has not expired, and no other process has taken it.
pub fn take(file: &Path) -> bool {
    let Ok(text) = files::read(file) else { return false };
    fs::remove_file(file).is_ok() && text.parse().is_ok_and(|until: u64| clock::unix_ms() < until)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_taken_once_and_never_after_its_time() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("request");
        make(&file, Duration::from_secs(3600)).expect("written");
        assert_eq!([take(&file), take(&file)], [true, false]);
        make(&file, Duration::ZERO).expect("written");
        assert_eq!([take(&file), file.exists()], [false, false]);
    }
}
