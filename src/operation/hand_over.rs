//! Takes all clients away from a node whose Postgres is about to stop: the primary, and the pools for reads.

use std::{sync::Arc, time::Duration};

use slog::Logger;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{Attempt, Check, ClusterView, LOCK, upgrade::lists},
    operation::{
        failover::{self, FailoverOptions, report::Report},
        leaving::{self, ANSWER, LOOK, Leaving},
        progress::Progress,
    },
    rpc::PeerOptions,
    store::{Store, StoreError},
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

/// Who holds the lock. The node stops whatever that holder wants, so the lock is borrowed unless it is another failover.
pub async fn holder(store: &Store) -> Option<Attempt> {
    store.get(LOCK).await.ok()??.parsed()
}

/// Whether the Postgres at this node and port belongs to the cluster of a major upgrade that clients do not use.
pub async fn is_passive(store: &Store, place: (&str, u16)) -> bool {
    let stored =
        timeout(ANSWER, store.upgrade()).await.ok().and_then(Result::ok).unwrap_or_default();
    // In doubt clients are moved.
    stored.passive.is_some_and(|view| lists(&view, place))
        && stored.upgrade.is_some_and(|it| it.is_passive(None, place, stored.active.as_ref()))
}

/// Returns when the lock is free, or its holder holds no clients. The caller limits the wait.
pub async fn until_no_failover(store: &Store) {
    while holder(store).await.is_some_and(|it| it.concerns_clients()) {
        sleep(LOOK).await;
    }
}

/// Another target, if the usual one is `leaving` too, and a standby stays.
fn instead(view: &ClusterView, leaving: &[String]) -> Option<String> {
    view.next_primary().filter(|it| leaving.contains(&it.name))?;
    let mut names = view.standbys.iter().filter(|it| it.state == "streaming").map(|it| &it.name);
    names
        .find(|it| {
            !leaving.contains(it) && !view.unfit.contains(it) && !view.upstreams.contains_key(*it)
        })
        .cloned()
}

/// Moves the primary if it is on the node of these [`options`], and then waits until the readers have left. The caller sets
/// `stop` after `limit`.
///
/// # Errors
/// If etcd does not answer at first. The primary has not moved then.
pub async fn run(
    (mut options, limit): (FailoverOptions, Duration),
    store: Arc<Store>,
    certificates: Arc<Certificates>,
    progress: Arc<dyn Progress>,
    stop: CancellationToken,
    log: Logger,
) -> Result<HandedOver, StoreError> {
    let (node, endpoints) = (options.leaves.clone().unwrap_or_default(), options.endpoints.clone());
    let leaving = Leaving::begin(&store, &node, limit + STOPS_WITHIN).await?;
    let peers = PeerOptions { connect_limit: ANSWER, certificates: Arc::clone(&certificates) };
    let readers_leave = async |stop: CancellationToken| {
        tokio::select! {
            left = leaving.is_unused(&endpoints, &peers, READERS_LEAVE) => left,
            () = stop.cancelled() => false,
        }
    };
    let is_primary = |view: &ClusterView| view.primary.name == node;
    let mut seen = store.view().await?.filter(is_primary);
    let (mut failover, mut is_unused) = (None, false);
    if seen.is_none() {
        is_unused = readers_leave(stop.clone()).await;
        // A failover that runs may make this node the primary.
        let _ = timeout(options.lock_timeout, stop.run_until_cancelled(until_no_failover(&store)))
            .await;
        seen = store.view().await.unwrap_or_default().filter(is_primary);
    }
    if let Some(view) = seen {
        options.target = instead(&view, &leaving::nodes(&store).await.unwrap_or_default());
        let store = Arc::clone(&store);
        options.lender = holder(&store).await.filter(|it| !it.concerns_clients()).map(|it| it.id);
        failover =
            Some(failover::run(options, store, certificates, progress, stop.clone(), log).await);
        is_unused = readers_leave(stop).await;
    }
    Ok(HandedOver { failover, is_unused })
}

#[cfg(test)]
mod tests {
    use pgcm_postgres::standby::Standby;

    use super::*;
    use crate::model::Primary;

    #[test]
    fn the_primary_does_not_move_to_a_node_that_stops_too() {
        let standby = |name: &str, sync_state: &str| Standby {
            name: name.to_owned(),
            address: None,
            state: "streaming".to_owned(),
            sync_state: sync_state.to_owned(),
            replay_lag_bytes: 0,
        };
        let primary =
            Primary { name: "pg01".to_owned(), address: [10, 0, 0, 1].into(), timeline: 1 };
        let mut view =
            ClusterView::new(primary, vec![standby("pg02", "sync"), standby("pg03", "potential")]);
        let target = |view: &ClusterView, leaving: &str| {
            instead(view, &leaving.split(' ').map(str::to_owned).collect::<Vec<_>>())
        };
        assert_eq!(target(&view, "pg01 pg03"), None);
        assert_eq!(target(&view, "pg01 pg02").as_deref(), Some("pg03"));
        assert_eq!(target(&view, "pg01 pg02 pg03"), None);
        view.unfit.push("pg03".to_owned());
        assert_eq!(target(&view, "pg01 pg02"), None);
    }
}
