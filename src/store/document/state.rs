//! All keys in one value, with transactions and revisions. No IO.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::store::{
    Expect, LeaseId, Put, Revision,
    backend::{Selection, Write},
};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    pub revision: Revision,
    pub keys: BTreeMap<String, Key>,
    /// Fields of a newer pgcm.
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Key {
    /// `None` if it is in the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    pub created: Revision,
    pub modified: Revision,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

impl State {
    /// A copy with the revision of a write at `now_unix_ms`.
    ///
    /// The order of revisions does not depend on the clock. It only lets fencing tokens continue to rise after the
    /// document was deleted, or restored from a backup.
    pub(super) fn successor(&self, now_unix_ms: u64) -> Self {
        let now = Revision(i64::try_from(now_unix_ms).unwrap_or(0));
        Self { revision: self.revision.next().max(now), ..self.clone() }
    }

    pub(super) fn below<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl DoubleEndedIterator<Item = (&'a String, &'a Key)> {
        self.keys.iter().filter(move |(name, _)| name.starts_with(prefix))
    }

    pub(super) fn select<'a>(&'a self, selection: &'a Selection) -> Vec<(&'a String, &'a Key)> {
        match selection {
            Selection::Keys(all) => {
                all.iter().filter_map(|it| self.keys.get_key_value(it)).collect()
            }
            Selection::Prefix(prefix) | Selection::Revisions(prefix) => {
                self.below(prefix).collect()
            }
            Selection::Last(prefix, count) => {
                self.below(prefix).rev().take(*count as usize).collect()
            }
        }
    }

    pub(super) fn meets(&self, (name, expect): &(String, Expect)) -> bool {
        let key = self.keys.get(name);
        match *expect {
            Expect::Absent => key.is_none(),
            Expect::ModRevision(revision) => key.is_some_and(|it| it.modified == revision),
            Expect::CreateRevision(revision) => key.is_some_and(|it| it.created == revision),
        }
    }

    pub(super) fn apply(&mut self, write: Write) {
        match write {
            Write::Put(Put { key, value, lease }) => {
                let (value, modified) = (Some(value), self.revision);
                let created = self.keys.get(&key).map_or(modified, |it| it.created);
                self.keys.insert(key, Key { value, created, modified, lease, unknown: Map::new() });
            }
            Write::Delete(key) => drop(self.keys.remove(&key)),
            Write::DeleteBelow(prefix) => self.keys.retain(|name, _| !name.starts_with(&prefix)),
        }
    }

    /// The leases that have keys.
    pub(super) fn leases(&self) -> BTreeSet<LeaseId> {
        self.keys.values().filter_map(|it| it.lease).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_rise_whatever_the_clock_says() {
        let first = State::default().successor(1000);
        assert!(first.successor(5).revision > first.revision);
        assert!(State::default().successor(2000).revision > first.successor(1000).revision);
    }

    #[test]
    fn fields_of_a_newer_version_survive_a_write_of_another_key() {
        let text = r#"{"revision":1,"new":2,"keys":{"/a":{"created":1,"modified":1,"newer":3}}}"#;
        let mut state = serde_json::from_str::<State>(text).unwrap().successor(0);
        state.apply(Write::Put(Put::new("/b", "")));
        let written = serde_json::to_value(&state).unwrap();
        assert_eq!([&written["new"], &written["keys"]["/a"]["newer"]], [2, 3]);
    }
}
