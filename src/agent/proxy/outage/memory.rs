//! What a proxy must still know about the primary's lock after a crash, because etcd may not tell it again.
//!
//! A proxy that is stopped forgets it. So an operator can end a fence by restarting the proxy.

use std::{collections::BTreeSet, path::PathBuf};

use pgcm_system::files;
use serde::{Serialize, de::DeserializeOwned};

use crate::agent::{pause::Pauser, proxy::state::Leader};

/// A value in a file that is lost on reboot. If it cannot be written, the proxy works without it.
pub(super) struct Remembered<T> {
    file: Option<PathBuf>,
    value: Option<T>,
}

impl<T: Serialize + DeserializeOwned + PartialEq + Clone> Remembered<T> {
    /// The value that `file` has from an earlier process, if any.
    fn at(file: Option<PathBuf>) -> Self {
        Self { value: file.as_deref().and_then(files::recall), file }
    }

    pub(super) fn get(&self) -> Option<&T> {
        self.value.as_ref()
    }

    /// Changes the value and its file. `None` removes the file.
    pub(super) fn set(&mut self, value: Option<&T>) {
        let Some(file) = self.file.as_deref().filter(|_| self.get() != value) else { return };
        files::remember(file, value);
        self.value = value.cloned();
    }
}

/// The last known leader and the fenced databases, in files from which the next proxy continues after a crash.
pub(super) struct Memory {
    /// The primary, if this machine has reached its cluster manager.
    pub leader: Remembered<Leader>,
    /// The databases whose clients are kept from the primary, because its leader lock may have expired.
    pub fenced: Remembered<BTreeSet<String>>,
}

impl Memory {
    /// Reads the leader and the fenced databases that an earlier process has left in files.
    pub(super) fn recall(pauser: &Pauser) -> Self {
        let file = pauser.fence_file();
        let leader = Remembered::at(file.as_ref().map(|file| file.with_extension("leader")));
        Self { leader, fenced: Remembered::at(file) }
    }

    /// Removes both files, so that the next proxy knows no leader and fences no database.
    pub(super) fn forget(&mut self) {
        self.fenced.set(None);
        self.leader.set(None);
    }
}
