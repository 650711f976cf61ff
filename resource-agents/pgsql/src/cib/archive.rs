//! The earlier versions of the CIB's configuration, which Pacemaker keeps on each node's disk.
//!
//! Pacemaker runs no monitor in maintenance mode, so only these files show afterwards that it was on.

use std::{
    fmt, iter,
    path::{Path, PathBuf},
};

use pgcm_system::{files, root::as_root};

use crate::{cib::Cib, parameters::Environment};

/// Pacemaker's directory for the CIB.
const DIRECTORY: &str = "/var/lib/pacemaker/cib";

/// Pacemaker numbers the files from 0 to one below this, and then begins again.
const FILES: u32 = 100;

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

    /// The configurations after `since`, newest first. They have no status, so all nodes are offline in them.
    ///
    /// One that lasted only while Pacemaker was writing its predecessor is missing. A remote node has none.
    pub(crate) fn after(&self, since: Version) -> impl Iterator<Item = Cib> {
        // In this order, no version is missed if Pacemaker writes a new one meanwhile.
        let newest = self.read("cib.xml");
        let next = self.read("cib.last").and_then(|text| text.trim().parse::<u32>().ok());
        let numbers = next.into_iter().flat_map(|next| (0..FILES).rev().map(move |it| next + it));
        let older = numbers.map(|number| self.read(&format!("cib-{}.raw", number % FILES)));
        let readable = iter::once(newest).chain(older).filter_map(|xml| Cib::parse(&xml?).ok());
        readable.take_while(move |cib| Version::of(cib) > since)
    }

    /// Only root and Pacemaker's own user can read these files.
    fn read(&self, name: &str) -> Option<String> {
        as_root(|| files::read(&self.0.join(name))).ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_files_are_read_backwards_across_the_end_of_their_numbers() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let archive = Archive(dir.path().to_owned());
        let after = |since| {
            let found = archive.after(Version::parse(since).expect("a version"));
            found.map(|cib| Version::of(&cib).to_string()).collect::<Vec<_>>()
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
            write(
                &format!("cib{name}"),
                &format!("<cib admin_epoch='{admin_epoch}' epoch='{epoch}'/>"),
            );
        }
        write("cib-0.raw", "<cib admin_epoch='0' epoch='11'><conf");
        write("cib.last", "2");
        assert_eq!(after("0.9"), ["1.8", "1.7", "0.10"]);
        assert_eq!(after("0.0"), ["1.8", "1.7", "0.10", "0.9", "0.1"]);
        assert!(after("1.8").is_empty());
    }
}
