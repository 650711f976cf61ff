//! The published primary.

use crate::{
    model::{CLUSTER, ClusterView, MASTER, format::encode},
    store::{Put, Snapshot, Store, StoreError, Swap, history::Record},
};

impl Store {
    /// The published view. `None` if there is none, or if it cannot be read.
    pub async fn view(&self) -> Result<Option<ClusterView>, StoreError> {
        Ok(self.get(CLUSTER).await?.and_then(|entry| entry.parsed()))
    }

    /// Publishes `view` and the address of its primary, unless one of both has changed since they were `read`.
    ///
    /// The `record` for the history is part of the same transaction, so it is written exactly once or not at all.
    pub async fn publish(
        &self,
        read: &Snapshot,
        view: &ClusterView,
        record: Option<Record>,
    ) -> Result<Swap, StoreError> {
        let mut expect = vec![read.unchanged(MASTER), read.unchanged(CLUSTER)];
        let mut puts = Vec::from(published("", view));
        if let Some(Record { put, replaces }) = &record {
            expect.extend(replaces.map(|it| (&*put.key, it)));
            puts.push(put.clone());
        }
        self.put_if(&expect, &puts).await
    }
}

/// The keys below `prefix` that publish `view`.
pub(super) fn published(prefix: &str, view: &ClusterView) -> [Put; 2] {
    [(MASTER, view.primary.address.to_string()), (CLUSTER, encode(view))]
        .map(|(key, value)| Put::new(format!("{prefix}{key}"), value))
}
