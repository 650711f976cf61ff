//! What all machines share: the published primary, the registered agents, locks and the history.
//!
//! Other modules read, and use these verbs to write: [`Store::publish`], [`Lease::register`](lease::Lease::register),
//! [`Lock::acquire`](lock::Lock::acquire), [`history::append`], and those of [`upgrade`] and for machines. A
//! [`Backend`] does the rest, and only [`crate::wiring`] knows which one.

pub mod backend;
mod cluster;
pub mod consul;
pub mod document;
mod entry;
pub mod etcd;
pub mod history;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
pub mod lease;
pub mod lock;
mod machines;
pub mod readers;
pub mod upgrade;

use std::{convert::Infallible, error::Error, sync::Arc, time::Duration};

use pgcm_system::error::chain;
use slog::{Logger, debug};
use tokio::sync::{Notify, watch};

pub use crate::store::entry::{Entry, Expect, LeaseId, Put, Revision, Snapshot, Swap};
use crate::{
    model::{CLUSTER, Finding, MASTER, upgrade::PASSIVE},
    store::backend::{Backend, Selection, Write},
};

/// Why a call has failed, in the words of the backend.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// No server has answered. `tried` has the reason for each.
    #[error("{message}")]
    Unreachable { message: String, tried: Vec<String> },
    #[error("{message}")]
    Refused { message: String, source: Box<dyn Error + Send + Sync> },
}

/// The keys of one namespace. It is cheap to share, and connects at the first call.
#[derive(Clone)]
pub struct Store {
    /// Prefix of every key, without a slash at the end.
    namespace: String,
    /// The whole key that [`MASTER`] stands for.
    primary_key: String,
    /// Whether all keys are below [`PASSIVE`].
    is_passive: watch::Sender<bool>,
    /// See [`Self::recent`].
    may_lag: bool,
    backend: Arc<dyn Backend>,
}

impl Store {
    pub fn new(backend: Arc<dyn Backend>, namespace: &str) -> Self {
        let (namespace, primary_key) = (namespace.to_owned(), format!("{namespace}{MASTER}"));
        Self {
            namespace,
            primary_key,
            is_passive: watch::Sender::new(false),
            may_lag: false,
            backend,
        }
    }

    /// The same connection, which stays in the namespace when this one becomes passive.
    pub fn shared(&self) -> Self {
        Self::new(Arc::clone(&self.backend), &self.namespace).with_primary_key(&self.primary_key)
    }

    /// The same store for a loop that polls. Its reads may lag by up to [`backend::RECENT`], and spare the servers.
    pub fn recent(&self) -> Self {
        Self { may_lag: true, ..self.clone() }
    }

    /// In a major upgrade, the cluster that clients do not use has its keys apart. Returns whether this is a change.
    pub fn set_passive(&self, is_passive: bool) -> bool {
        self.is_passive.send_if_modified(|it| std::mem::replace(it, is_passive) != is_passive)
    }

    pub fn is_passive(&self) -> bool {
        *self.is_passive.borrow()
    }

    /// Returns once [`Self::is_passive`] is not what it `was`.
    pub async fn changes_side(&self, was: bool) {
        // The sender is in `self`.
        let _ = self.is_passive.subscribe().wait_for(|it| *it != was).await;
    }

    /// Keeps [`MASTER`] in `key`, which need not be in the namespace. An empty `key` changes nothing.
    pub fn with_primary_key(self, key: &str) -> Self {
        if key.is_empty() { self } else { Self { primary_key: key.to_owned(), ..self } }
    }

    pub async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        Ok(self.get_all(&[key]).await?.entries.pop())
    }

    /// Reads those of `keys` that exist, at the same revision.
    pub async fn get_all(&self, keys: &[&str]) -> Result<Snapshot, StoreError> {
        self.read(Selection::Keys(keys.iter().map(|key| self.full(key)).collect())).await
    }

    /// Reads all keys that start with `prefix`.
    pub async fn get_prefix(&self, prefix: &str) -> Result<Snapshot, StoreError> {
        self.read(Selection::Prefix(self.full(prefix))).await
    }

    /// Reads the last `count` keys that start with `prefix`, in descending order.
    pub async fn get_last(&self, prefix: &str, count: u32) -> Result<Vec<Entry>, StoreError> {
        Ok(self.read(Selection::Last(self.full(prefix), count)).await?.entries)
    }

    /// Reads when each key that starts with `prefix` was last changed, without the values. This differs after every change,
    /// also after a deletion.
    pub async fn revisions(&self, prefix: &str) -> Result<Vec<Revision>, StoreError> {
        let snapshot = self.read(Selection::Revisions(self.full(prefix))).await?;
        Ok(snapshot.entries.iter().map(|entry| entry.mod_revision).collect())
    }

    async fn read(&self, selection: Selection) -> Result<Snapshot, StoreError> {
        let mut snapshot = match self.may_lag {
            true => self.backend.read_recent(selection).await?,
            false => self.backend.read(selection).await?,
        };
        for entry in &mut snapshot.entries {
            entry.key = self.short(&entry.key).to_owned();
        }
        Ok(snapshot)
    }

    /// Writes all of `puts` in one transaction, if all conditions in `expect` are met. Only this module and tests call it.
    ///
    /// If an answer was lost, the write may have succeeded although this returns [`Swap::Changed`]. A caller that must know
    /// reads the key again.
    pub async fn put_if(
        &self,
        expect: &[(&str, Expect)],
        puts: &[Put],
    ) -> Result<Swap, StoreError> {
        self.transact(expect, puts.iter().cloned().map(Write::Put).collect()).await
    }

    /// Deletes `key` if `expect` is true for it. Only this module and tests call it.
    pub async fn delete_if(&self, key: &str, expect: Expect) -> Result<Swap, StoreError> {
        self.transact(&[(key, expect)], vec![Write::Delete(key.to_owned())]).await
    }

    /// Deletes `key`, if it exists.
    pub async fn remove(&self, key: &str) -> Result<(), StoreError> {
        self.transact(&[], vec![Write::Delete(key.to_owned())]).await.map(drop)
    }

    async fn transact(
        &self,
        expect: &[(&str, Expect)],
        mut writes: Vec<Write>,
    ) -> Result<Swap, StoreError> {
        for write in &mut writes {
            let (Write::Put(Put { key, .. }) | Write::Delete(key) | Write::DeleteBelow(key)) =
                write;
            *key = self.full(key);
        }
        let expect = expect.iter().map(|&(key, it)| (self.full(key), it)).collect();
        self.backend.transact(expect, writes).await
    }

    /// For the leases of this module and of tests.
    pub fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    /// Notifies `wake` when a key that starts with `prefix` changes. Runs until it is dropped.
    ///
    /// A watch can stop working without an error. So use it only to avoid waiting for the next poll. `wake` is also
    /// notified when a watch starts, because earlier changes were not seen.
    pub async fn wake_on_change(&self, prefix: &str, wake: &Notify, log: &Logger) -> Infallible {
        const RETRY: Duration = Duration::from_millis(500);
        loop {
            let was_passive = self.is_passive();
            tokio::select! {
                () = self.changes_side(was_passive) => {}
                ended = self.backend.watch(self.full(prefix), wake) => if let Err(error) = ended {
                    debug!(log, "the watch on the store ended, starting another";
                        "event" => "etcd.watch.end", "error" => %chain(&error));
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// See [`Backend::maintain`].
    pub async fn maintain(self: Arc<Self>, interval: Duration, log: Logger) -> Infallible {
        self.backend.maintain(interval, &log).await
    }

    /// For commands that work without agents: see [`Backend::expire_abandoned`]. Their next call reports an error.
    pub async fn expire_abandoned(&self) {
        let _ = self.backend.expire_abandoned().await;
    }

    /// Fails if the store does not answer, or if pgcm lacks rights there. Changes nothing.
    pub async fn check_access(&self) -> Result<(), StoreError> {
        self.get(CLUSTER).await?;
        self.backend.check_write_access().await
    }

    /// What is wrong with the store's own servers, or soon will be.
    pub async fn problems(&self) -> Vec<Finding> {
        self.backend.problems(self.full(MASTER)).await
    }

    /// A finding if the store keeps old values for ever.
    pub async fn growth(&self) -> Option<Finding> {
        self.backend.growth(self.full(CLUSTER)).await
    }

    /// The URLs that the store's servers announce for clients, sorted.
    pub async fn server_urls(&self) -> Result<Vec<String>, StoreError> {
        self.backend.server_urls().await
    }

    /// `key` with its namespace.
    pub(crate) fn full(&self, key: &str) -> String {
        match self.is_passive() {
            true => format!("{}{PASSIVE}{key}", self.namespace),
            false if key == MASTER => self.primary_key.clone(),
            false => format!("{}{key}", self.namespace),
        }
    }

    /// The reverse of [`Self::full`].
    fn short<'a>(&self, key: &'a str) -> &'a str {
        let below = key.strip_prefix(&self.namespace).unwrap_or(key);
        let below = below.strip_prefix(PASSIVE).filter(|_| self.is_passive()).unwrap_or(below);
        if key == self.primary_key { MASTER } else { below }
    }
}
