//! Takes all clients away from a node whose Postgres is about to stop: the primary, and the pools for reads.

use std::{sync::Arc, time::Duration};

use slog::Logger;

use crate::{
    etcd::{Etcd, EtcdError},
    model::Check,
    operation::{
        failover::{self, FailoverOptions, report::Report},
        leaving::{ANSWER, Leaving, view},
        progress::Progress,
    },
    rpc::PeerOptions,
    shutdown::Stop,
    tls::Certificates,
};

/// The node stays out of the pools for reads this much longer than the hand-over may take. By then Postgres has stopped.
const STOPS_WITHIN: Duration = Duration::from_secs(15);
/// The longest wait for readers.
const READERS_LEAVE: Duration = Duration::from_secs(10);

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
    let leaving = Leaving::begin(&etcd, &node, limit + STOPS_WITHIN).await?;
    let peers = PeerOptions { connect_limit: ANSWER, certificates: Arc::clone(&certificates) };
    let mut failover = None;
    if view(&etcd).await?.is_some_and(|it| it.primary.name == node) {
        let etcd = Arc::clone(&etcd);
        failover =
            Some(failover::run(options, etcd, certificates, progress, stop.clone(), log).await);
    }
    let is_unused = tokio::select! {
        left = leaving.is_unused(&endpoints, &peers, READERS_LEAVE) => left,
        () = stop.wait() => false,
    };
    Ok(HandedOver { failover, is_unused })
}
