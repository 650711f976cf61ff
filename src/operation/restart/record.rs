//! What a rolling restart has done, kept in etcd for the run that continues it.

use std::{collections::BTreeSet, time::Duration};

use pgcm_system::clock;
use serde::{Deserialize, Serialize};

use crate::{
    model::format,
    operation::restart::plan::Plan,
    store::{Entry, Store, StoreError},
};

/// The key in etcd, below the namespace, of an unfinished rolling restart's [`Record`].
pub const KEY: &str = "/restart";
/// How long etcd keeps the record. After this time another run begins with the first node again.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The progress of a rolling restart, as etcd has it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Record {
    pub started_at: String,
    /// All nodes that the cluster had at first.
    pub nodes: BTreeSet<String>,
    pub plan: Plan,
    /// While the command runs for the machine of pgcm itself: its name, and which boot that was. A reboot ends
    /// pgcm too.
    pub own_boot: Option<(String, String)>,
    /// When it expires. A store without leases of its own would keep it longer if all agents restart meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
}

impl Record {
    /// Whether the command has rebooted `node`, which now has this `boot`. Only that machine itself can tell.
    pub(super) fn has_rebooted(&self, node: &str, boot: &str) -> bool {
        self.own_boot.as_ref().is_some_and(|(name, then)| name == node && then != boot)
    }

    /// `None` if the `entry` has expired or cannot be read: beginning again does no harm.
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        entry.parsed().filter(|it: &Self| !clock::is_over(it.until.as_deref()))
    }

    /// The record of an unfinished restart.
    pub(super) async fn read(store: &Store) -> Result<Option<Self>, StoreError> {
        Ok(store.get(KEY).await?.as_ref().and_then(Self::of))
    }

    pub(super) async fn write(&self, store: &Store) -> Result<(), StoreError> {
        let dated = Self { until: Some(clock::rfc3339_after(LIFETIME)), ..self.clone() };
        store.keep_for(KEY, format::encode(&dated), LIFETIME).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_machine_is_not_taken_for_a_rebooted_one() {
        let own_boot = Some(("pg03".to_owned(), "first".to_owned()));
        let record = Record { own_boot, ..Record::default() };
        assert!(record.has_rebooted("pg03", "second"));
        assert!(!record.has_rebooted("pg03", "first") && !record.has_rebooted("pg02", "second"));
    }
}
