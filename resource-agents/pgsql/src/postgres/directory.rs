//! Directories with WAL: `pg_wal`, and those in which the agent keeps copies of it.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use pgcm_system::{root::make_directory_for, user::Identity};

/// Creates `dir` and its parents, so that only this user can enter them. Does nothing if it exists.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Creates `dir` for `user`, as root if that user may not. The parent of a mount point usually belongs to root.
pub(super) fn create_for(dir: &Path, user: &Identity) -> io::Result<()> {
    match create(dir) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            make_directory_for(dir, user.uid, user.gid)
        }
        created => created,
    }
}

/// The name and the size of each file in `dir`.
pub(super) fn sizes(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let size = |entry: fs::DirEntry| {
        let size = entry.metadata().ok().filter(fs::Metadata::is_file)?.len();
        Some((entry.file_name().into_string().ok()?, size))
    };
    Ok(fs::read_dir(dir)?.flatten().filter_map(size).collect())
}
