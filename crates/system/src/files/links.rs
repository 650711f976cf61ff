//! Finds out whether a symbolic link of another user has led to a file.

use std::{
    fs::{self, File},
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{self, Component, Path, PathBuf},
};

/// The kernel follows at most this many links.
const MOST_LINKS: u32 = 40;

/// Whether `path` has led to the open `file` through a link that belongs neither to root nor to the file's `owner`.
///
/// Such a link may be gone again. So this compares where the file is with where the other links lead.
pub(super) fn has_misled(path: &Path, file: &File, owner: u32) -> bool {
    let real = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let (Ok(real), Ok(path)) = (real, path::absolute(path)) else { return false };
    // A file that was replaced just now has no name any more.
    let real = real.to_str().and_then(|it| it.strip_suffix(" (deleted)")).map_or(&*real, Path::new);
    real != follow(&path, owner, MOST_LINKS)
}

/// `path` with the links of root and `owner` replaced by their targets.
fn follow(path: &Path, owner: u32, depth: u32) -> PathBuf {
    let mut followed = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            followed.pop();
            continue;
        }
        followed.push(part);
        let is_trusted =
            fs::symlink_metadata(&followed).is_ok_and(|it| [0, owner].contains(&it.uid()));
        if let Some(target) = fs::read_link(&followed).ok().filter(|_| is_trusted && depth > 0) {
            followed.pop();
            followed = follow(&followed.join(target), owner, depth - 1);
        }
    }
    followed
}
