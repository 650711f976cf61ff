//! Holds a program back for as long as a test wants.

use std::{fs, path::PathBuf};

use super::cluster::{Cluster, text};

pub(crate) struct Gate {
    pub(crate) file: PathBuf,
}

impl Gate {
    /// A closed gate.
    pub(crate) fn of(cluster: &Cluster) -> Self {
        Self { file: cluster.path("open") }
    }

    /// Shell commands that wait until the gate is open.
    pub(crate) fn wait(&self) -> String {
        format!("until test -e {}; do sleep 0.1; done", text(&self.file))
    }

    /// The program can read `text` from the gate's file.
    pub(crate) fn open(&self, text: &str) {
        let whole = self.file.with_extension("new");
        fs::write(&whole, text).expect("written");
        fs::rename(whole, &self.file).expect("renamed");
    }

    pub(crate) fn close(&self) {
        fs::remove_file(&self.file).expect("removed");
    }
}
