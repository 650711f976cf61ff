//! Keys with their values and versions, and the conditions of a write. No IO.

use std::fmt;

use pgcm_system::printable::from_json;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// A point in the store's history. Each write has a higher one than all before it. The default is before the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub(super) i64);

impl Revision {
    /// The lowest revision that a later write can have.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    pub fn is_initial(&self) -> bool {
        self.0 == 0
    }
}

impl From<i64> for Revision {
    fn from(number: i64) -> Self {
        Self(number)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The store's name for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub(super) i64);

/// A stored key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key, without the namespace.
    pub key: String,
    pub value: String,
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// The key is deleted when this lease ends.
    pub lease: Option<LeaseId>,
}

impl Entry {
    /// The value as JSON. `None` if it is something else.
    pub fn parsed<T: DeserializeOwned>(&self) -> Option<T> {
        from_json(&self.value).ok()
    }
}

/// Several keys, read at the same revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub revision: Revision,
    pub entries: Vec<Entry>,
}

impl Snapshot {
    /// The entry of `key` (without the namespace).
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    /// The JSON value of `key`. `None` if it is missing or cannot be read.
    pub fn parsed<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        self.get(key)?.parsed()
    }

    /// The condition that `key` is still as it is here.
    pub(super) fn unchanged<'a>(&self, key: &'a str) -> (&'a str, Expect) {
        (key, self.get(key).map_or(Expect::Absent, |it| Expect::ModRevision(it.mod_revision)))
    }
}

/// The condition that a key must meet for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    Absent,
    /// Not changed since this modification.
    ModRevision(Revision),
    /// Still the key that was created at this revision.
    CreateRevision(Revision),
}

/// A key to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Put {
    pub key: String,
    pub value: String,
    pub lease: Option<LeaseId>,
}

impl Put {
    /// A key that does not expire.
    pub fn new(key: impl Into<String>, value: impl Into<String>) -> Self {
        Self { key: key.into(), value: value.into(), lease: None }
    }
}

/// The result of a conditional write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Swap {
    /// Written, at this revision.
    Done(Revision),
    /// A condition was not met. Nothing was written.
    Changed,
}
