//! What a store must be able to do. `tests/integration/store.rs` is the contract.
//!
//! Keys are whole here, with their namespace. Every call has a time limit. Only `read_recent` returns outdated values.

use std::{convert::Infallible, time::Duration};

use slog::Logger;
use tokio::sync::Notify;

use crate::{
    model::{Change, Finding},
    store::{Expect, LeaseId, Put, Snapshot, StoreError, Swap},
};

/// The greatest age of what [`Backend::read_recent`] returns, which it reaches only if a watch has died silently.
pub const RECENT: Duration = Duration::from_secs(5);

/// The keys to read.
#[derive(Debug, Clone)]
pub enum Selection {
    /// Those of these keys that exist.
    Keys(Vec<String>),
    /// All keys with this prefix, in ascending order.
    Prefix(String),
    /// The same, but the values may be left empty.
    Revisions(String),
    /// The last so many keys with this prefix, in descending order.
    Last(String, u32),
}

/// One change in a transaction.
#[derive(Debug, Clone)]
pub enum Write {
    Put(Put),
    Delete(String),
    /// Deletes all keys with this prefix.
    DeleteBelow(String),
}

/// A kind of store.
#[tonic::async_trait]
pub trait Backend: Send + Sync {
    /// Reads all selected keys at the same revision.
    async fn read(&self, selection: Selection) -> Result<Snapshot, StoreError>;

    /// The same, but it may answer from a copy that a watch keeps up to date. That has all writes of this connection.
    async fn read_recent(&self, selection: Selection) -> Result<Snapshot, StoreError> {
        self.read(selection).await
    }

    /// Makes all `writes` at one revision if all conditions in `expect` are met, and otherwise none.
    async fn transact(
        &self,
        expect: Vec<(String, Expect)>,
        writes: Vec<Write>,
    ) -> Result<Swap, StoreError>;

    /// Creates a lease. It expires `lifetime` (in whole seconds) after its last renewal or later, and its keys are then
    /// deleted.
    async fn grant(&self, lifetime: Duration) -> Result<LeaseId, StoreError>;

    /// Renews a lease, and returns how long it is valid from now. `None` if it has expired.
    async fn renew(&self, lease: LeaseId) -> Result<Option<Duration>, StoreError>;

    /// Ends a lease and deletes its keys. It is not an error if the lease is already gone.
    async fn revoke(&self, lease: LeaseId) -> Result<(), StoreError>;

    /// Notifies `wake` when the watch has begun, and after each change of a key with this `prefix`. Returns when the watch
    /// has ended.
    async fn watch(&self, prefix: String, wake: &Notify) -> Result<(), StoreError>;

    /// Does at each `interval` what the servers do not do themselves, such as ending leases. Every agent runs it.
    async fn maintain(&self, _interval: Duration, _log: &Logger) -> Infallible {
        std::future::pending().await
    }

    /// Ends the leases that are left because no agent runs. If there are any, that takes their lifetime.
    async fn expire_abandoned(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Fails if pgcm is known to lack the right to write. Changes nothing.
    async fn check_write_access(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Removes what the servers still keep for pgcm, if there is no key.
    async fn remove_if_empty(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Shows a `change` that has ended among the platform's own events, if it has such.
    async fn announce(&self, _change: &Change) -> Result<(), StoreError> {
        Ok(())
    }

    /// What is wrong with the store's own servers, or soon will be. pgcm may read `key`.
    async fn problems(&self, _key: String) -> Vec<Finding> {
        Vec::new()
    }

    /// A finding if the store would fill up with the old values of `view_key`, the key of the published view.
    async fn growth(&self, _view_key: String) -> Option<Finding> {
        None
    }

    /// The URLs that the store's servers announce for clients.
    async fn server_urls(&self) -> Result<Vec<String>, StoreError> {
        Ok(Vec::new())
    }
}
