//! Keeps a node out of the pools for reads, because its Postgres is about to stop.

use std::{convert::Infallible, net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcm_system::clock;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    model::{ClusterView, Operation, cluster::leaving_key, format},
    operation::agents::discover,
    pgbouncer::backend::Backend,
    rpc::{PeerOptions, pb},
    store::{Store, StoreError, lease::Lease},
};

/// Limit for the answer of an agent.
pub const ANSWER: Duration = Duration::from_secs(1);
/// The same at the second question. A proxy waits for two seconds if one of its PgBouncers is busy.
const SLOW_ANSWER: Duration = Duration::from_secs(3);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A node that serves no readers, until [`Self::end`] or until its lease expires.
pub struct Leaving<'a> {
    store: &'a Store,
    node: &'a str,
    lease: Lease,
}

impl<'a> Leaving<'a> {
    /// Takes `node` out of the pools for reads, at most for `lifetime`.
    ///
    /// # Errors
    /// If the store does not answer.
    pub async fn begin(
        store: &'a Arc<Store>,
        node: &'a str,
        lifetime: Duration,
    ) -> Result<Self, StoreError> {
        let lease = Lease::grant(store, lifetime).await?;
        lease.register(&leaving_key(node), since_now()).await?;
        Ok(Self { store, node, lease })
    }

    /// Keeps the node out of the pools for reads while this is awaited, also after the end of its own hand-over.
    pub async fn keep(&self) -> Infallible {
        loop {
            sleep(self.lease.lifetime() / 5).await;
            let _ = self.lease.renew().await;
            let _ = self.lease.register_if_absent(&leaving_key(self.node), since_now()).await;
        }
    }

    /// Whether the node's own hand-over has since replaced the key in etcd that marks it as leaving. That expires too.
    pub async fn is_taken_over(&self) -> bool {
        let entry = self.store.get(&leaving_key(self.node)).await;
        entry.is_ok_and(|it| it.is_some_and(|it| !self.lease.owns(&it)))
    }

    /// Lets readers come back once the node keeps up, even if its own hand-over has written the key again. If the store does
    /// not answer, the key expires.
    pub async fn end(self) {
        let _ = self.store.remove(&leaving_key(self.node)).await;
    }

    /// Whether no client of a PgBouncer uses the node any more, within `limit`. A pool with a fixed address never leaves.
    ///
    /// `address` is that of the node, for the time in which the view has none, because it is not connected to the primary.
    pub async fn is_unused(
        &self,
        address: Option<IpAddr>,
        endpoints: &[String],
        peers: &PeerOptions,
        limit: Duration,
    ) -> bool {
        let Self { store, node, .. } = *self;
        let readers_leave = async {
            loop {
                match store.view().await {
                    Ok(Some(view)) if view.primary.name == node => return false,
                    Ok(Some(view))
                        if !view.readers.iter().any(|it| it == node)
                            && !is_used(
                                store,
                                endpoints,
                                peers,
                                node,
                                address_in(&view, node).or(address),
                            )
                            .await =>
                    {
                        return true;
                    }
                    Ok(None) => return true,
                    _ => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(limit, readers_leave).await.unwrap_or(false)
    }
}

/// The nodes that are marked in etcd because their Postgres is about to stop.
pub(super) async fn nodes(store: &Store) -> Result<Vec<String>, StoreError> {
    let prefix = leaving_key("");
    let entries = store.get_prefix(&prefix).await?.entries;
    Ok(entries.iter().filter_map(|it| it.key.strip_prefix(&prefix)).map(str::to_owned).collect())
}

/// The value of the key that marks a node as leaving: the present time, as JSON.
fn since_now() -> String {
    format::encode(&json!({"since": clock::now_rfc3339()}))
}

fn address_in(view: &ClusterView, standby: &str) -> Option<IpAddr> {
    view.standbys.iter().find(|it| it.name == standby)?.address
}

/// Whether a PgBouncer sends clients to the standby `node`. An agent that fails to answer twice is left out.
async fn is_used(
    store: &Store,
    endpoints: &[String],
    peers: &PeerOptions,
    node: &str,
    address: Option<IpAddr>,
) -> bool {
    let Ok(agents) = discover(store, Operation::FAILOVER, endpoints, peers).await else {
        return true;
    };
    let mut asked = Vec::from_iter(agents.candidates.iter().map(|it| &it.peer));
    for limit in [ANSWER, SLOW_ANSWER] {
        let answers = join_all(asked.iter().map(|it| it.activity(limit))).await;
        if answers.iter().flatten().any(|activity| uses(activity, node, address)) {
            return true;
        }
        let mut answers = answers.iter();
        asked.retain(|_| answers.next().is_some_and(Result::is_err));
    }
    false
}

/// Whether the next reader, a database with clients or a server connection in `activity` leads to `node`.
fn uses(activity: &pb::ActivityResponse, node: &str, address: Option<IpAddr>) -> bool {
    let hosts = activity.databases.iter().map(|it| &it.host);
    let mut all = hosts.chain(activity.uses.iter().map(|it| &it.server));
    activity.readers.iter().any(|it| it == node)
        || all.any(|hosts| Backend::new(hosts).is_at(Some(node), address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_used_while_a_pool_names_it_or_a_query_runs_there() {
        for (host, server, expected) in [
            ("10.0.0.2,10.0.0.3", "10.0.0.2", true),
            ("pg02, pg03", "10.0.0.2", true),
            ("pg03.example.com", "10.0.0.2", true),
            ("10.0.0.2", "10.0.0.3", true),
            ("10.0.0.2,10.0.0.33", "10.0.0.2", false),
            ("", "", false),
        ] {
            let activity = pb::ActivityResponse {
                databases: vec![pb::Database { host: host.to_owned(), ..pb::Database::default() }],
                uses: vec![pb::Use { server: server.to_owned(), ..pb::Use::default() }],
                ..pb::ActivityResponse::default()
            };
            assert_eq!(
                uses(&activity, "pg03", Some([10, 0, 0, 3].into())),
                expected,
                "{host} {server}"
            );
        }
    }
}
