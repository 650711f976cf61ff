//! What a rolling restart has done, kept in etcd for the run that continues it.

use std::{collections::BTreeSet, time::Duration};

use pgcm_system::printable::from_json;
use serde::{Deserialize, Serialize};

use crate::{
    model::format,
    operation::restart::plan::Plan,
    store::{Put, Store, StoreError},
};

/// Below the namespace.
pub const KEY: &str = "/restart";
/// After this time another run begins with the first node again.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Record {
    pub started_at: String,
    /// All nodes that the cluster had at first.
    pub nodes: BTreeSet<String>,
    pub plan: Plan,
    /// While the command runs for the machine of pgcm itself: its name, and which boot that was. A reboot ends
    /// pgcm too.
    pub own_boot: Option<(String, String)>,
    #[serde(skip)]
    pub lease: i64,
}

impl Record {
    /// Whether the command has rebooted `node`, which now has this `boot`. Only that machine itself can tell.
    pub(super) fn has_rebooted(&self, node: &str, boot: &str) -> bool {
        self.own_boot.as_ref().is_some_and(|(name, then)| name == node && then != boot)
    }

    /// `None` also if it cannot be read: beginning again does no harm.
    pub(super) async fn read(store: &Store) -> Result<Option<Self>, StoreError> {
        let entry = store.get(KEY).await?;
        Ok(entry.and_then(|it| Some(Self { lease: it.lease, ..from_json(&it.value).ok()? })))
    }

    pub(super) async fn write(&mut self, store: &Store) -> Result<(), StoreError> {
        if self.lease == 0
            || matches!(store.renew(self.lease).await, Err(StoreError::LeaseGone { .. }))
        {
            self.lease = store.grant(LIFETIME).await?;
        }
        let put = Put { key: KEY.to_owned(), value: format::encode(self), lease: self.lease };
        store.put_if(&[], &[put]).await.map(drop)
    }

    pub(super) async fn remove(&self, store: &Store) -> Result<(), StoreError> {
        if self.lease == 0 { Ok(()) } else { store.revoke(self.lease).await }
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
