//! Links such as `/usr/pgsql`, by which `PATH` and scripts find the programs of Postgres without naming a version.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use pgcm_system::{files, proc};

use crate::{manager::upgrade::layout::Layout, operation::upgrade::machine::parent};

/// Only root can write there.
const HOMES: [&str; 3] = ["/opt", "/usr", "/usr/local"];

/// The links in `homes` to the directory `old`. One with the `version` in its name means no other.
fn find(homes: &[impl AsRef<Path>], old: &Path, version: u32) -> Vec<PathBuf> {
    let Ok(old) = fs::canonicalize(old) else { return Vec::new() };
    let entries = homes.iter().flat_map(fs::read_dir).flatten().flatten();
    let unversioned =
        entries.filter(|it| !it.file_name().to_string_lossy().contains(&version.to_string()));
    let is_link = |it: &PathBuf| it.is_symlink() && fs::canonicalize(it).is_ok_and(|it| it == old);
    unversioned.map(|it| it.path()).filter(is_link).collect()
}

/// Those that lead to the old version.
pub(super) fn to_old(layout: &Layout) -> Vec<PathBuf> {
    find(&HOMES, parent(&layout.programs.old), layout.from)
}

/// Lets them lead to the new version, unless another cluster of the old one runs here, which may start by them.
pub(super) fn renew(layout: &Layout) -> io::Result<()> {
    let Ok(server) = fs::canonicalize(layout.programs.old.join("postgres")) else { return Ok(()) };
    // An update of the package may have replaced the file, and then the link has a suffix.
    let is_server = |it: PathBuf| it.to_string_lossy().starts_with(&*server.to_string_lossy());
    if proc::pids().any(|pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(is_server)) {
        return Ok(());
    }
    for link in to_old(layout) {
        let new = files::beside(&link, &format!(".pgcm-{}", layout.to));
        files::remove(&new)?;
        symlink(parent(&layout.programs.interim), &new)?;
        fs::rename(new, link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_to_the_old_version_without_its_number_is_found() {
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        for name in ["old", "other"] {
            fs::create_dir(at(name)).unwrap();
        }
        for (link, target) in
            [("pgsql", "old"), ("pgsql-15", "old"), ("pg", "other"), ("gone", "nothing")]
        {
            symlink(target, at(link)).unwrap();
        }
        assert_eq!(find(&[top.path(), &at("missing")], &at("old"), 15), [at("pgsql")]);
    }
}
