//! etcd as the store.
//!
//! Only a member that sees a leader answers a call, so a partitioned member never returns old data.

mod checks;
mod members;
pub mod tls;

use std::{sync::atomic::AtomicUsize, time::Duration};

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, GetOptions, KeyValue, PutOptions, ResponseHeader,
    SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use tokio::sync::Notify;

use crate::{
    model::Finding,
    store::{
        Entry, Expect, LeaseId, Put, Revision, Snapshot, StoreError, Swap,
        backend::{Backend, Selection, Write},
        etcd::{members::Member, tls::Tls},
    },
};

/// How to connect to etcd.
#[derive(Debug, Clone)]
pub struct EtcdOptions {
    /// Client URLs of the members. At least one.
    pub endpoints: Vec<String>,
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

/// A connection to etcd. It connects at the first call.
pub struct Etcd {
    options: EtcdOptions,
    members: Vec<Member>,
    /// Index of the member that answered last.
    preferred: AtomicUsize,
}

impl Etcd {
    /// Reads one key, or the range that `options` names.
    async fn range(&self, key: &str, options: &GetOptions) -> Result<Snapshot, StoreError> {
        let get = |mut client: Client| async move { client.get(key, Some(options.clone())).await };
        let response = self.call("read keys", get).await?;
        let entries = response.kvs().iter().map(entry).collect();
        Ok(Snapshot { revision: revision(response.header()), entries })
    }

    /// Reads those of `keys` that exist, in one transaction.
    async fn get_all(&self, keys: Vec<String>) -> Result<Snapshot, StoreError> {
        let gets = Vec::from_iter(keys.into_iter().map(|key| TxnOp::get(key, None)));
        let response = self.txn("read keys", &Txn::new().and_then(gets)).await?;
        let mut entries = Vec::new();
        for answer in response.op_responses() {
            if let TxnOpResponse::Get(found) = answer {
                entries.extend(found.kvs().iter().map(entry));
            }
        }
        Ok(Snapshot { revision: revision(response.header()), entries })
    }

    async fn txn(&self, what: &str, txn: &Txn) -> Result<etcd_client::TxnResponse, StoreError> {
        let send = |mut client: Client| async move { client.txn(txn.clone()).await };
        self.call(what, send).await
    }
}

#[tonic::async_trait]
impl Backend for Etcd {
    async fn read(&self, selection: Selection) -> Result<Snapshot, StoreError> {
        let below = GetOptions::new().with_prefix();
        let (key, options) = match selection {
            Selection::Keys(mut keys) if keys.len() == 1 => (keys.remove(0), GetOptions::new()),
            Selection::Keys(keys) => return self.get_all(keys).await,
            Selection::Prefix(prefix) => (prefix, below),
            Selection::Revisions(prefix) => (prefix, below.with_keys_only()),
            Selection::Last(prefix, count) => {
                let last = below.with_sort(SortTarget::Key, SortOrder::Descend);
                (prefix, last.with_limit(count.into()))
            }
        };
        self.range(&key, &options).await
    }

    async fn transact(
        &self,
        expect: Vec<(String, Expect)>,
        writes: Vec<Write>,
    ) -> Result<Swap, StoreError> {
        let compares = expect.into_iter().map(|(key, expect)| match expect {
            Expect::Absent => Compare::version(key, CompareOp::Equal, 0),
            Expect::ModRevision(it) => Compare::mod_revision(key, CompareOp::Equal, it.0),
            Expect::CreateRevision(it) => Compare::create_revision(key, CompareOp::Equal, it.0),
        });
        let operations = writes.into_iter().map(|write| match write {
            Write::Put(Put { key, value, lease }) => {
                TxnOp::put(key, value, lease.map(|it| PutOptions::new().with_lease(it.0)))
            }
            Write::Delete(key) => TxnOp::delete(key, None),
            Write::DeleteBelow(prefix) => {
                TxnOp::delete(prefix, Some(DeleteOptions::new().with_prefix()))
            }
        });
        let txn = Txn::new().when(Vec::from_iter(compares)).and_then(Vec::from_iter(operations));
        let response = self.txn("write keys", &txn).await?;
        Ok(if response.succeeded() {
            Swap::Done(revision(response.header()))
        } else {
            Swap::Changed
        })
    }

    async fn grant(&self, lifetime: Duration) -> Result<LeaseId, StoreError> {
        let seconds = i64::try_from(lifetime.as_secs().max(1)).unwrap_or(i64::MAX);
        let grant = |mut client: Client| async move { client.lease_grant(seconds, None).await };
        Ok(LeaseId(self.call("grant a lease", grant).await?.id()))
    }

    async fn renew(&self, lease: LeaseId) -> Result<Option<Duration>, StoreError> {
        let renew = |mut client: Client| async move {
            let (mut keeper, mut answers) = match client.lease_keep_alive(lease.0).await {
                // The client returns this error if the first answer contains no remaining time.
                Err(etcd_client::Error::LeaseKeepAliveError(why)) if why == "lease not found" => {
                    return Ok(0);
                }
                begun => begun?,
            };
            keeper.keep_alive().await?;
            Ok(answers.message().await?.map_or(0, |answer| answer.ttl()))
        };
        let seconds = self.call("renew a lease", renew).await?;
        Ok(u64::try_from(seconds).ok().filter(|it| *it > 0).map(Duration::from_secs))
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), StoreError> {
        let revoke = |mut client: Client| async move {
            match client.lease_revoke(lease.0).await {
                Err(etcd_client::Error::GRpcStatus(it)) if it.code() == tonic::Code::NotFound => {
                    Ok(())
                }
                revoked => revoked.map(drop),
            }
        };
        self.call("revoke a lease", revoke).await
    }

    async fn watch(&self, prefix: String, wake: &Notify) -> Result<(), StoreError> {
        let watch = |mut client: Client| {
            let prefix = prefix.clone();
            async move { client.watch(prefix, Some(WatchOptions::new().with_prefix())).await }
        };
        let (member, mut stream) = self.call_some("watch keys", watch).await?;
        let ended = loop {
            let message = tokio::select! {
                message = stream.message() => message,
                // etcd would close a connection without calls seconds later: after a crash, just when a primary is published.
                () = member.is_disconnected() => return Ok(()),
            };
            match message {
                Ok(Some(it)) if it.canceled() => break Some(it.cancel_reason().into()),
                Ok(Some(_)) => wake.notify_one(),
                Ok(None) => break None,
                Err(error) => break Some(error.into()),
            }
        };
        // The cause may be this member, or the token.
        member.has_failed().await;
        let message = "etcd ended the watch".to_owned();
        ended.map_or(Ok(()), |source| Err(StoreError::Refused { message, source }))
    }

    async fn problems(&self, key: String) -> Vec<Finding> {
        self.problems_of_members(&key).await
    }

    async fn growth(&self, view_key: String) -> Option<Finding> {
        self.lack_of_compaction(view_key).await
    }

    async fn server_urls(&self) -> Result<Vec<String>, StoreError> {
        let list = |mut client: Client| async move { client.member_list().await };
        let listed = self.call("list its members", list).await?;
        let mut urls =
            Vec::from_iter(listed.members().iter().flat_map(|it| it.client_urls().to_vec()));
        urls.sort();
        Ok(urls)
    }
}

fn revision(header: Option<&ResponseHeader>) -> Revision {
    Revision(header.map_or(0, ResponseHeader::revision))
}

fn entry(stored: &KeyValue) -> Entry {
    Entry {
        key: String::from_utf8_lossy(stored.key()).into_owned(),
        // A value that is not text is later treated, and corrected, like any other wrong value.
        value: String::from_utf8_lossy(stored.value()).into_owned(),
        create_revision: Revision(stored.create_revision()),
        mod_revision: Revision(stored.mod_revision()),
        lease: Some(LeaseId(stored.lease())).filter(|it| it.0 != 0),
    }
}
