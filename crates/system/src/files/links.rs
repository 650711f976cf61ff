//! Finds out whether a symbolic link of another user has led to a file.

use std::{
    fs::File,
    os::unix::fs::MetadataExt,
    path::{self, Component, Path, PathBuf},
};

use crate::ownership::{Pinned, real_path};

/// The kernel follows at most this many links.
const MOST_LINKS: u32 = 40;

/// Whether `path` has led to the open `file` through a link that belongs neither to root nor to the file's `owner`.
///
/// Such a link may be gone again. So this compares where the file is with where the other links lead.
pub(super) fn has_misled(path: &Path, file: &File, owner: u32) -> bool {
    let (Ok(real), Ok(path)) = (real_path(file), path::absolute(path)) else { return false };
    let mut left = MOST_LINKS;
    last_name(&real) != last_name(&follow(&path, owner, &mut left))
}

/// The kernel adds a remark to the name of a file that is deleted.
fn last_name(path: &Path) -> &Path {
    path.to_str().and_then(|it| it.strip_suffix(" (deleted)")).map_or(path, Path::new)
}

/// `path` with the links of root and `owner` replaced by their targets, as long as any are `left`.
fn follow(path: &Path, owner: u32, left: &mut u32) -> PathBuf {
    let mut followed = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            followed.pop();
            continue;
        }
        followed.push(part);
        if let Some(target) = trusted_target(&followed, owner).filter(|_| *left > 0) {
            *left -= 1;
            followed.pop();
            followed = follow(&followed.join(target), owner, left);
        }
    }
    followed
}

/// Owner and target come from one descriptor, because the name can be given to another link at any moment.
fn trusted_target(link: &Path, owner: u32) -> Option<PathBuf> {
    let link = Pinned::entry(link).ok()?;
    link.metadata().ok().filter(|it| it.is_symlink() && [0, owner].contains(&it.uid()))?;
    link.target().ok()
}
