//! Takes all clients away from a node whose Postgres is about to stop: the primary, and the pools for reads.

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcm_system::{clock, printable::from_json};
use serde_json::json;
use slog::Logger;
use tokio::time::{sleep, timeout};

use crate::{
    etcd::{Etcd, EtcdError, Put},
    model::{CLUSTER, Check, ClusterView, Operation, cluster::leaving_key, format},
    operation::{
        agents::discover,
        failover::{self, FailoverOptions, report::Report},
        progress::Progress,
    },
    rpc::{PeerOptions, pb},
    shutdown::Stop,
    tls::Certificates,
};

/// The node stays out of the pools for reads this much longer than the hand-over may take. By then Postgres has stopped.
const STOPS_WITHIN: Duration = Duration::from_secs(15);
/// The longest wait for readers. A pool with a fixed address never leaves.
const READERS_LEAVE: Duration = Duration::from_secs(10);
/// Limit for the answer of an agent.
const ANSWER: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct HandedOver {
    /// `None` if the node was not the primary.
    pub failover: Option<Report>,
    /// Whether no client of a PgBouncer uses the node any more.
    pub is_unused: bool,
}

/// Changes the options of a failover into those for `node`, which stops after `limit` in any case.
///
/// Whatever an operator may override or allow costs less than that stop: it ends all sessions, and the cluster manager then
/// promotes the same standby.
pub fn options(usual: FailoverOptions, node: &str, limit: Duration) -> FailoverOptions {
    FailoverOptions {
        holder: format!("{} (hand-over)", usual.holder),
        leaves: Some(node.to_owned()),
        dry_run: false,
        overrides: Check::overridable().into_iter().map(str::to_owned).collect(),
        disconnect_sessions: vec!["*".to_owned()],
        terminate_after: Some(usual.pause_timeout / 2),
        lock_timeout: limit / 4,
        prepare_timeout: usual.prepare_timeout.min(limit / 3),
        drain_timeout: usual.drain_timeout.min(limit / 3),
        ..usual
    }
}

/// Moves the primary if it is on the node of these [`options`], and then waits until the readers have left. The caller sets
/// `stop` after `limit`.
///
/// # Errors
/// If etcd does not answer at first. The primary has not moved then.
pub async fn run(
    (options, limit): (FailoverOptions, Duration),
    etcd: Arc<Etcd>,
    certificates: Arc<Certificates>,
    progress: Arc<dyn Progress>,
    mut stop: Stop,
    log: Logger,
) -> Result<HandedOver, EtcdError> {
    let (node, endpoints) = (options.leaves.clone().unwrap_or_default(), options.endpoints.clone());
    let value = format::encode(&json!({"since": clock::now_rfc3339()}));
    let lease = etcd.grant(limit + STOPS_WITHIN).await?;
    etcd.put_if(&[], &[Put { key: leaving_key(&node), value, lease }]).await?;
    let peers = PeerOptions { connect_limit: ANSWER, certificates: Arc::clone(&certificates) };
    let mut failover = None;
    if view(&etcd).await?.is_some_and(|it| it.primary.name == node) {
        let etcd = Arc::clone(&etcd);
        failover =
            Some(failover::run(options, etcd, certificates, progress, stop.clone(), log).await);
    }
    let readers_leave = async {
        loop {
            match view(&etcd).await {
                Ok(Some(view)) if view.primary.name == node => return false,
                Ok(Some(view))
                    if !view.readers.contains(&node)
                        && !is_used(&etcd, &endpoints, &peers, &view, &node).await =>
                {
                    return true;
                }
                Ok(None) => return true,
                _ => sleep(LOOK).await,
            }
        }
    };
    let is_unused = tokio::select! {
        left = timeout(READERS_LEAVE, readers_leave) => left.unwrap_or(false),
        () = stop.wait() => false,
    };
    Ok(HandedOver { failover, is_unused })
}

async fn view(etcd: &Etcd) -> Result<Option<ClusterView>, EtcdError> {
    Ok(etcd.get(CLUSTER).await?.and_then(|entry| from_json(&entry.value).ok()))
}

/// Whether a PgBouncer sends clients to the standby `node`. An agent that does not answer is left out.
async fn is_used(
    etcd: &Etcd,
    endpoints: &[String],
    peers: &PeerOptions,
    view: &ClusterView,
    node: &str,
) -> bool {
    let Ok((agents, _)) = discover(etcd, Operation::Failover, endpoints, peers).await else {
        return true;
    };
    let address = view.standbys.iter().find(|it| it.name == node).and_then(|it| it.address);
    let answers = join_all(agents.iter().map(|it| it.peer.activity(ANSWER))).await;
    answers.iter().flatten().any(|activity| uses(activity, node, address))
}

fn uses(activity: &pb::ActivityResponse, node: &str, address: Option<IpAddr>) -> bool {
    let hosts = activity.databases.iter().flat_map(|it| it.host.split(','));
    let mut all = hosts.chain(activity.uses.iter().map(|it| &*it.server)).map(str::trim);
    all.any(|host| host == node || (address.is_some() && host.parse().ok() == address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_used_while_a_pool_names_it_or_a_query_runs_there() {
        for (host, server, expected) in [
            ("10.0.0.2,10.0.0.3", "10.0.0.2", true),
            ("pg02, pg03", "10.0.0.2", true),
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
