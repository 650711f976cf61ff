//! etcd: reads, compare-and-swap, leases and watches. All keys are in one namespace.
//!
//! Every call has a time limit. It is answered only by a member that sees a leader, so a partitioned member never
//! returns old data.

pub mod etcd;
pub mod history;
pub mod lock;
mod machines;
pub mod readers;
pub mod upgrade;

use std::{convert::Infallible, sync::Arc, time::Duration};

use etcd_client::{
    Compare, CompareOp, GetOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse,
    WatchOptions,
};
use pgcm_system::error::chain;
use slog::{Logger, debug};
use tokio::sync::{Notify, watch};

use crate::{
    model::{MASTER, upgrade::PASSIVE},
    store::etcd::{members::Members, tls::Tls},
};

/// How to connect to etcd.
#[derive(Debug, Clone)]
pub struct EtcdOptions {
    /// Client URLs of the members. At least one.
    pub endpoints: Vec<String>,
    /// Prefix of every key, without a slash at the end.
    pub namespace: String,
    /// Time limit for each request to one member, including the connection.
    pub call_timeout: Duration,
    /// User and password, if etcd requires them.
    pub user: Option<(String, String)>,
    /// Used only for URLs that begin with `https://`.
    pub tls: Option<Tls>,
    /// How large a member's database can become before it accepts no more writes. Used only if the member does not
    /// report that.
    pub quota_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("no etcd member answered ({}){}", .tried.join("; "), etcd::members::hint(.tried))]
    Unreachable { tried: Vec<String> },
    #[error("etcd refused to {what}")]
    Refused { what: &'static str, source: etcd_client::Error },
    #[error("etcd ended the watch: {reason}")]
    Canceled { reason: String },
    #[error("the etcd lease {lease:x} is gone")]
    LeaseGone { lease: i64 },
}

/// A key and its value in etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key, without the namespace.
    pub key: String,
    pub value: String,
    pub create_revision: i64,
    pub mod_revision: i64,
    /// 0 if the key has no lease.
    pub lease: i64,
}

/// Several keys, read at the same revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub revision: i64,
    pub entries: Vec<Entry>,
}

impl Snapshot {
    /// The entry of `key` (without the namespace).
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }
}

/// The condition that a key must meet for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    Absent,
    /// Not changed since this modification.
    ModRevision(i64),
    /// Still the key that was created at this revision.
    CreateRevision(i64),
}

/// A key to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Put {
    pub key: String,
    pub value: String,
    /// 0 if there is none.
    pub lease: i64,
}

/// The result of a conditional write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Swap {
    /// Written, at this revision.
    Done(i64),
    /// A condition was not met. Nothing was written.
    Changed,
}

/// A connection to etcd. It is cheap to share, and connects at the first call.
pub struct Store {
    namespace: String,
    /// The whole key that [`MASTER`] stands for.
    primary_key: String,
    /// Whether all keys are below [`PASSIVE`].
    is_passive: watch::Sender<bool>,
    members: Arc<Members>,
}

impl Store {
    pub fn new(options: EtcdOptions) -> Self {
        let namespace = options.namespace.clone();
        let primary_key = format!("{namespace}{MASTER}");
        let members = Arc::new(Members::of(options));
        Self { namespace, primary_key, is_passive: watch::Sender::new(false), members }
    }

    /// The same connection, which stays in the namespace when this one becomes passive.
    pub fn shared(&self) -> Self {
        let (namespace, primary_key) = (self.namespace.clone(), self.primary_key.clone());
        let members = Arc::clone(&self.members);
        Self { namespace, primary_key, is_passive: watch::Sender::new(false), members }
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

    /// Reads one key, through consensus.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        let full = self.full(key);
        let response = self
            .members
            .call("read a key", |mut client| {
                let full = full.clone();
                async move { client.get(full, None).await }
            })
            .await?;
        Ok(response.kvs().first().map(|kv| self.entry(kv)))
    }

    /// Reads the value with which `key` was created. `None` if etcd has deleted it since then, or does not answer.
    pub async fn first_value(&self, key: &str) -> Option<String> {
        let revision = self.get(key).await.ok()??.create_revision;
        let full = self.full(key);
        let response = self
            .members
            .call("read an old value", |mut client| {
                let options = GetOptions::new().with_revision(revision);
                let full = full.clone();
                async move { client.get(full, Some(options)).await }
            })
            .await
            .ok()?;
        response.kvs().first().map(|kv| self.entry(kv).value)
    }

    /// Reads those of `keys` that exist, at the same revision, through consensus.
    pub async fn get_all(&self, keys: &[&str]) -> Result<Snapshot, StoreError> {
        let gets: Vec<TxnOp> = keys.iter().map(|key| TxnOp::get(self.full(key), None)).collect();
        let txn = Txn::new().and_then(gets);
        let response = self
            .members
            .call("read keys", |mut client| {
                let txn = txn.clone();
                async move { client.txn(txn).await }
            })
            .await?;
        let mut entries = Vec::new();
        for answer in response.op_responses() {
            if let TxnOpResponse::Get(found) = answer {
                for kv in found.kvs() {
                    entries.push(self.entry(kv));
                }
            }
        }
        Ok(Snapshot { revision: response.header().map_or(0, |header| header.revision()), entries })
    }

    /// Reads all keys that start with `prefix` (without the namespace), through consensus.
    pub async fn get_prefix(&self, prefix: &str) -> Result<Snapshot, StoreError> {
        let full = self.full(prefix);
        let response = self
            .members
            .call("read keys", |mut client| {
                let full = full.clone();
                async move { client.get(full, Some(GetOptions::new().with_prefix())).await }
            })
            .await?;
        let entries = response.kvs().iter().map(|kv| self.entry(kv)).collect();
        Ok(Snapshot { revision: response.header().map_or(0, |header| header.revision()), entries })
    }

    /// Reads the last `count` keys that start with `prefix` (without the namespace), in descending order.
    pub async fn get_last(&self, prefix: &str, count: u32) -> Result<Vec<Entry>, StoreError> {
        let full = self.full(prefix);
        let response = self
            .members
            .call("read keys", |mut client| {
                let options = GetOptions::new()
                    .with_prefix()
                    .with_sort(SortTarget::Key, SortOrder::Descend)
                    .with_limit(count.into());
                let full = full.clone();
                async move { client.get(full, Some(options)).await }
            })
            .await?;
        Ok(response.kvs().iter().map(|kv| self.entry(kv)).collect())
    }

    /// Reads when each key that starts with `prefix` (without the namespace) was last changed, without the values. This
    /// differs after every change, also after a deletion.
    pub async fn revisions(&self, prefix: &str) -> Result<Vec<i64>, StoreError> {
        let full = self.full(prefix);
        let response = self
            .members
            .call("read keys", |mut client| {
                let options = GetOptions::new().with_prefix().with_keys_only();
                let full = full.clone();
                async move { client.get(full, Some(options)).await }
            })
            .await?;
        Ok(response.kvs().iter().map(|kv| kv.mod_revision()).collect())
    }

    /// Writes all of `puts` in one transaction, if all conditions in `expect` are met.
    ///
    /// If an answer was lost, the write may have succeeded although another member then returns [`Swap::Changed`]. A
    /// caller that must know reads the key again.
    pub async fn put_if(
        &self,
        expect: &[(&str, Expect)],
        puts: &[Put],
    ) -> Result<Swap, StoreError> {
        let operations = puts.iter().map(|put| {
            let options = (put.lease != 0).then(|| PutOptions::new().with_lease(put.lease));
            TxnOp::put(self.full(&put.key), put.value.clone(), options)
        });
        self.transact("write keys", expect, operations.collect()).await
    }

    /// Deletes `key` if `expect` is true for it.
    pub async fn delete_if(&self, key: &str, expect: Expect) -> Result<Swap, StoreError> {
        let operations = vec![TxnOp::delete(self.full(key), None)];
        self.transact("delete a key", &[(key, expect)], operations).await
    }

    async fn transact(
        &self,
        what: &'static str,
        expect: &[(&str, Expect)],
        operations: Vec<TxnOp>,
    ) -> Result<Swap, StoreError> {
        let compares: Vec<Compare> = expect.iter().map(|&(key, e)| self.compare(key, e)).collect();
        let txn = Txn::new().when(compares).and_then(operations);
        let response = self
            .members
            .call(what, |mut client| {
                let txn = txn.clone();
                async move { client.txn(txn).await }
            })
            .await?;
        Ok(if response.succeeded() {
            Swap::Done(response.header().map_or(0, |header| header.revision()))
        } else {
            Swap::Changed
        })
    }

    /// Creates a lease. It expires `ttl` (in whole seconds) after its last renewal.
    pub async fn grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        let seconds = i64::try_from(ttl.as_secs().max(1)).unwrap_or(i64::MAX);
        let granted =
            self.members
                .call("grant a lease", |mut client| async move {
                    client.lease_grant(seconds, None).await
                })
                .await?;
        Ok(granted.id())
    }

    /// Renews a lease. Returns how long it is valid from now.
    ///
    /// # Errors
    /// [`StoreError::LeaseGone`] if the lease has expired. All its keys are then gone.
    pub async fn renew(&self, lease: i64) -> Result<Duration, StoreError> {
        let left = self
            .members
            .call("renew a lease", |mut client| async move {
                let (mut keeper, mut answers) = match client.lease_keep_alive(lease).await {
                    Ok(begun) => begun,
                    // The client returns this error if the first answer contains no remaining time.
                    Err(etcd_client::Error::LeaseKeepAliveError(reason))
                        if reason == "lease not found" =>
                    {
                        return Ok(0);
                    }
                    Err(error) => return Err(error),
                };
                keeper.keep_alive().await?;
                Ok(answers.message().await?.map_or(0, |answer| answer.ttl()))
            })
            .await?;
        match u64::try_from(left) {
            Ok(seconds) if seconds > 0 => Ok(Duration::from_secs(seconds)),
            _ => Err(StoreError::LeaseGone { lease }),
        }
    }

    /// Ends a lease and deletes all its keys. It is not an error if the lease is already gone.
    pub async fn revoke(&self, lease: i64) -> Result<(), StoreError> {
        let revoked = self
            .members
            .call("revoke a lease", |mut client| async move { client.lease_revoke(lease).await })
            .await;
        match revoked {
            Err(StoreError::Refused { source: etcd_client::Error::GRpcStatus(status), .. })
                if status.code() == tonic::Code::NotFound =>
            {
                Ok(())
            }
            other => other.map(|_| ()),
        }
    }

    /// Notifies `wake` when a key that starts with `prefix` changes. Runs until it is dropped.
    ///
    /// A watch can stop working without an error. So use it only to avoid waiting for the next poll. `wake` is also
    /// notified when a watch starts, because earlier changes were not seen.
    pub async fn wake_on_change(&self, prefix: &str, wake: &Notify, log: &Logger) -> Infallible {
        const RETRY: Duration = Duration::from_millis(500);
        loop {
            if let Err(error) = self.watch_once(prefix, wake).await {
                debug!(log, "the watch on etcd ended, starting another";
                    "event" => "etcd.watch.end", "error" => %chain(&error));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn watch_once(&self, prefix: &str, wake: &Notify) -> Result<(), StoreError> {
        let (was_passive, full) = (self.is_passive(), self.full(prefix));
        let (member, mut stream) = self
            .members
            .call_some("watch keys", |mut client| {
                let full = full.clone();
                async move { client.watch(full, Some(WatchOptions::new().with_prefix())).await }
            })
            .await?;
        let ended = loop {
            let message = tokio::select! {
                message = stream.message() => message,
                // etcd would close a connection without calls seconds later: after a crash, just when a primary is published.
                () = member.is_disconnected() => return Ok(()),
                () = self.changes_side(was_passive) => return Ok(()),
            };
            match message {
                Ok(Some(message)) if message.canceled() => {
                    break Err(StoreError::Canceled { reason: message.cancel_reason().to_owned() });
                }
                Ok(Some(_)) => wake.notify_one(),
                Ok(None) => break Ok(()),
                Err(source) => {
                    break Err(StoreError::Refused { what: "continue the watch", source });
                }
            }
        };
        // The cause may be this member, or the token.
        member.has_failed().await;
        ended
    }

    pub(crate) fn full(&self, key: &str) -> String {
        match self.is_passive() {
            true => format!("{}{PASSIVE}{key}", self.namespace),
            false if key == MASTER => self.primary_key.clone(),
            false => format!("{}{key}", self.namespace),
        }
    }

    fn compare(&self, key: &str, expect: Expect) -> Compare {
        let key = self.full(key);
        match expect {
            Expect::Absent => Compare::version(key, CompareOp::Equal, 0),
            Expect::ModRevision(revision) => Compare::mod_revision(key, CompareOp::Equal, revision),
            Expect::CreateRevision(revision) => {
                Compare::create_revision(key, CompareOp::Equal, revision)
            }
        }
    }

    fn entry(&self, kv: &etcd_client::KeyValue) -> Entry {
        let key = String::from_utf8_lossy(kv.key());
        let below = key.strip_prefix(&self.namespace).unwrap_or(&key);
        let below = below.strip_prefix(PASSIVE).filter(|_| self.is_passive()).unwrap_or(below);
        Entry {
            key: if key == self.primary_key { MASTER } else { below }.to_owned(),
            // A value that is not text is later treated, and corrected, like any other wrong value.
            value: String::from_utf8_lossy(kv.value()).into_owned(),
            create_revision: kv.create_revision(),
            mod_revision: kv.mod_revision(),
            lease: kv.lease(),
        }
    }
}
