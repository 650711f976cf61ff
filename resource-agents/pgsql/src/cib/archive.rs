//! The earlier versions of the CIB's configuration, which Pacemaker keeps on each node's disk.
//!
//! Pacemaker runs no monitor in maintenance mode, so only these files show afterwards that it was on.

use std::{
    fmt, fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
};

use pgcm_system::{files, root::as_root};

use crate::{cib::Cib, parameters::Environment};

/// Pacemaker's directory for the CIB.
const DIRECTORY: &str = "/var/lib/pacemaker/cib";

/// The version of a configuration. A node only ever replaces its CIB with a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    admin_epoch: u32,
    epoch: u32,
}

impl Version {
    pub(crate) fn of(cib: &Cib) -> Self {
        Self { admin_epoch: cib.admin_epoch, epoch: cib.epoch }
    }

    /// Reads the text that `Display` wrote.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (admin_epoch, epoch) = text.split_once('.')?;
        Some(Self { admin_epoch: admin_epoch.parse().ok()?, epoch: epoch.parse().ok()? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.admin_epoch, self.epoch)
    }
}

/// The directory with `cib.xml` and its predecessors `cib-NUMBER.raw`.
#[derive(Debug, Clone)]
pub(crate) struct Archive(PathBuf);

impl Archive {
    /// With `CIB_file`, Pacemaker's tools work on that file instead of the cluster's CIB.
    pub(crate) fn find(env: &Environment) -> Self {
        let beside = env.get("CIB_file").and_then(|file| Path::new(file).parent());
        Self(beside.unwrap_or(Path::new(DIRECTORY)).to_owned())
    }

    /// The configurations after `since`, in any order. They have no status, so all nodes are offline in them.
    ///
    /// One that lasted only while Pacemaker was writing its predecessor is missing. A remote node has none.
    pub(crate) fn after(&self, since: Version) -> Vec<Cib> {
        // Only root and Pacemaker's own user can read these files.
        let read = || {
            // In this order, no version is missed if Pacemaker writes a new one meanwhile.
            let newest = read_if_after(&self.0.join("cib.xml"), since);
            let all = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|it| it.path());
            let older = all.filter(|path| path.extension().is_some_and(|it| it == "raw"));
            newest.into_iter().chain(older.filter_map(|path| read_if_after(&path, since))).collect()
        };
        as_root(read).unwrap_or_default()
    }
}

/// Pacemaker keeps 100 files, so most are read only up to the end of their first tag.
fn read_if_after(path: &Path, since: Version) -> Option<Cib> {
    let mut tag = Vec::new();
    BufReader::new(files::open(path).ok()?).read_until(b'>', &mut tag).ok()?;
    let empty = Cib::parse(&format!("{}</cib>", String::from_utf8_lossy(&tag)));
    if empty.is_ok_and(|cib| Version::of(&cib) <= since) {
        return None;
    }
    Cib::parse(&files::read(path).ok()?).ok().filter(|cib| Version::of(cib) > since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_versions_decide_which_files_count_and_not_their_numbers() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let archive = Archive(dir.path().to_owned());
        let after = |since| {
            let found = archive.after(Version::parse(since).expect("a version"));
            let mut found: Vec<_> = found.iter().map(Version::of).collect();
            found.sort_unstable();
            found.iter().map(Version::to_string).collect::<Vec<_>>()
        };
        assert!(after("0.0").is_empty());
        let write =
            |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("written");
        for (name, admin_epoch, epoch) in [
            ("-2.raw", 0, 1),
            ("-98.raw", 0, 9),
            ("-99.raw", 0, 10),
            ("-1.raw", 1, 7),
            (".xml", 1, 8),
        ] {
            let xml = format!(
                "<cib admin_epoch='{admin_epoch}' epoch='{epoch}'>\n<configuration/></cib>"
            );
            write(&format!("cib{name}"), &xml);
        }
        write("cib-0.raw", "<cib admin_epoch='0' epoch='11'><conf");
        assert_eq!(after("0.9"), ["0.10", "1.7", "1.8"]);
        assert!(after("1.8").is_empty());
    }
}
