//! Takes all clients away from a node whose Postgres is about to stop: the primary, and the pools for reads.

use std::time::Duration;

use pgcm_system::poll::Poller;
use tokio::time::{sleep, timeout};

use crate::{
    model::{
        Attempt, Check, ClusterView, LOCK, Operation, Quality, ReportedFinding, upgrade::lists,
    },
    operation::{
        context::Context,
        driver::{
            self, Table,
            check::MOMENT,
            observe::Observed,
            pipeline::{Outcome, Step, StepError},
            report::Report,
            run::Run,
        },
        failover::Failover,
        leaving::{self, ANSWER, Leaving, POLL_INTERVAL},
        options::OperationOptions,
        primary_stop,
    },
    rpc::PeerOptions,
    store::{Store, StoreError},
};

/// The node stays out of the pools for reads this much longer than the hand-over may take. By then Postgres has stopped.
const STOPS_WITHIN: Duration = Duration::from_secs(15);
/// The longest wait for clients to leave the node's pools for reads.
const READERS_LEAVE: Duration = Duration::from_secs(10);
/// The primary has published the stop of a standby after this long.
const VIEW_LAG: Duration = Duration::from_secs(3);

/// The result of taking all clients away from a node whose Postgres is about to stop.
#[derive(Debug)]
pub struct HandedOver {
    /// The report of the failover away from the node. `None` if the node was not the primary.
    pub failover: Option<Report>,
    /// Whether no client of a PgBouncer uses the node any more.
    pub is_unused: bool,
}

/// One attempt to move the primary, but only away from `node`.
pub struct HandOver<'n> {
    node: &'n str,
    failover: Failover,
}

impl<'n> HandOver<'n> {
    pub fn new(node: &'n str) -> Self {
        Self { node, failover: Failover::before_stop() }
    }
}

#[tonic::async_trait]
impl Table for HandOver<'_> {
    fn operation(&self) -> Operation {
        Operation::HAND_OVER
    }

    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>> {
        self.failover.steps_of(run, self)
    }

    /// Runs the checks, and repeats them while only late answers refuse: nobody could run a hand-over again. Unlike a
    /// failover, it has no time to wait for another synchronous standby.
    async fn check(&self, run: &Run) -> Result<(), StepError> {
        let poller = Poller::new(3 * run.options.health_check_timeout, MOMENT);
        primary_stop::check_with_time(run, async {
            loop {
                let checked = run.observe(None).await.and_then(|mut observed| {
                    observed.findings.extend(has_left(self.node, &observed));
                    run.accept(observed)
                });
                let may_pass =
                    |it: &ReportedFinding| !it.refuses() || it.finding.check.is(Quality::Late);
                let is_late = checked.is_err() && run.findings.lock().iter().all(may_pass);
                if !is_late || !poller.again().await {
                    return checked;
                }
                run.facts.lock().is_slow = true;
            }
        })
        .await
    }

    async fn prepare(&self, run: &Run) -> Result<(), StepError> {
        self.failover.prepare(run).await
    }

    fn conclude(&self, run: &Run, outcome: &mut Outcome) {
        self.failover.conclude(run, outcome);
    }
}

/// A refusal if the primary that was `observed` is no longer on `node`.
pub(super) fn has_left(node: &str, observed: &Observed) -> Option<ReportedFinding> {
    let primary = observed.primary.as_ref().filter(|it| it.name != node)?;
    let words = format!("the primary has left {node} already, and stays on {}", primary.name);
    Some(Check::Primary.refuse(words, "").into())
}

/// Changes the `usual` options into those for a node that stops after `limit` in any case.
///
/// Whatever an operator may override or allow costs less than that stop: it ends all sessions, and the cluster manager then
/// promotes the same standby.
pub fn options(usual: OperationOptions, limit: Duration) -> OperationOptions {
    OperationOptions {
        holder: format!("{} (hand-over)", usual.holder),
        overrides: Check::overridable().into_iter().map(str::to_owned).collect(),
        disconnect_sessions: vec!["*".to_owned()],
        terminate_after: Some(usual.pause_timeout / 2),
        lock_timeout: limit / 4,
        prepare_timeout: usual.prepare_timeout.min(limit / 3),
        warm_timeout: Duration::ZERO,
        drain_timeout: usual.drain_timeout.min(limit / 3),
        ..usual
    }
}

/// Who holds the failover lock. The node stops anyway, so a hand-over borrows the lock, unless a failover has it.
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
        sleep(POLL_INTERVAL).await;
    }
}

/// A standby that stays, to be promoted instead of the usual target if that is among the `leaving` nodes, or gone.
fn instead(view: &ClusterView, leaving: &[String]) -> Option<String> {
    if view.next_primary().is_some_and(|it| !leaving.contains(&it.name)) {
        return None;
    }
    view.possible_successors().find(|name| !leaving.iter().any(|it| it == name)).map(str::to_owned)
}

/// How long clients wait for a synchronous standby after the move. With two nodes that would be the one that stops.
fn synchronous_wait(view: &ClusterView, usual: Duration) -> Duration {
    // An asynchronous cluster is synchronous only for the move, and gets its own mode back once both nodes run.
    if view.may_be_synchronous().count() > 1 || !view.asynchronous.is_empty() {
        usual
    } else {
        Duration::ZERO
    }
}

/// The `view` of the same primary once no `leaving` standby streams in it, or after `limit`. Otherwise clients would be
/// held for a standby that has just stopped. One that streams on may have come back, so it counts.
async fn view_after_stops(
    store: &Store,
    mut view: ClusterView,
    leaving: &[String],
    limit: Duration,
) -> ClusterView {
    let poller = Poller::new(limit, POLL_INTERVAL);
    while view.streaming().any(|name| leaving.iter().any(|it| it == name)) && poller.again().await {
        match store.view().await {
            Ok(Some(newer)) if newer.primary == view.primary => view = newer,
            _ => break,
        }
    }
    view
}

/// Moves the primary if it is on `node`, and then waits until the readers have left. The `context` needs the [`options`] for
/// this `limit`, and the caller cancels its `stop` after that time.
///
/// # Errors
/// If the store does not answer at first. The primary has not moved then.
pub async fn run(context: &Context, node: &str, limit: Duration) -> Result<HandedOver, StoreError> {
    let Context { options, store, stop, .. } = context;
    let leaving = Leaving::begin(store, node, limit + STOPS_WITHIN).await?;
    let peers = PeerOptions { connect_limit: ANSWER, ..context.peers() };
    let readers_leave = |address| {
        let is_unused = leaving.is_unused(address, &options.endpoints, &peers, READERS_LEAVE);
        stop.run_until_cancelled(is_unused)
    };
    let is_primary = |view: &ClusterView| view.primary.name == node;
    let mut seen = store.view().await?.filter(is_primary);
    let (mut failover, mut is_unused) = (None, None);
    if seen.is_none() {
        is_unused = readers_leave(None).await;
        // A failover that runs may make this node the primary.
        let _ =
            timeout(options.lock_timeout, stop.run_until_cancelled(until_no_failover(store))).await;
        seen = store.view().await.unwrap_or_default().filter(is_primary);
    }
    if let Some(view) = seen {
        let stopping = leaving::nodes(store).await.unwrap_or_default();
        let view = view_after_stops(store, view, &stopping, VIEW_LAG.min(limit / 10)).await;
        let context = context.with(OperationOptions {
            target: instead(&view, &leaving::nodes(store).await.unwrap_or(stopping)),
            synchronous_wait: synchronous_wait(&view, options.synchronous_wait),
            lender: holder(store).await.filter(|it| !it.concerns_clients()).map(|it| it.id),
            ..options.clone()
        });
        failover = Some(driver::run(&context, || HandOver::new(node)).await.0);
        is_unused = readers_leave(Some(view.primary.address)).await;
    }
    Ok(HandedOver { failover, is_unused: is_unused.unwrap_or(false) })
}

#[cfg(test)]
mod tests {
    use pgcm_postgres::standby::Standby;

    use super::*;
    use crate::model::Primary;

    /// pg02 is synchronous, and pg03 has this `sync_state`.
    fn three_nodes(sync_state: &str) -> ClusterView {
        let standby = |name: &str, sync_state: &str| Standby {
            name: name.to_owned(),
            address: None,
            state: "streaming".to_owned(),
            sync_state: sync_state.to_owned(),
            replay_lag_bytes: 0,
        };
        let primary =
            Primary { name: "pg01".to_owned(), address: [10, 0, 0, 1].into(), timeline: 1 };
        ClusterView::new(primary, vec![standby("pg02", "sync"), standby("pg03", sync_state)])
    }

    #[test]
    fn a_standby_that_never_becomes_synchronous_is_no_successor() {
        assert_eq!(three_nodes("potential").possible_successors().count(), 2);
        let mut view = three_nodes("async");
        assert_eq!(Vec::from_iter(view.possible_successors()), ["pg02"]);
        view.asynchronous.push("pg03".to_owned());
        assert_eq!(view.possible_successors().count(), 2);
    }

    #[test]
    fn clients_do_not_wait_until_the_node_that_stops_is_synchronous() {
        let (mut view, usual) = (three_nodes("potential"), Duration::from_secs(5));
        assert_eq!(synchronous_wait(&view, usual), usual);
        let mut tagged = three_nodes("async");
        assert_eq!(synchronous_wait(&tagged, usual), Duration::ZERO, "nosync");
        // Patroni makes a member with `nofailover` synchronous if it has no other.
        tagged.unfit.push("pg03".to_owned());
        assert_eq!(synchronous_wait(&tagged, usual), usual);
        let reports = ClusterView { never_synchronous: tagged.unfit.clone(), ..tagged.clone() };
        assert_eq!(synchronous_wait(&reports, usual), Duration::ZERO, "nofailover and nosync");
        tagged.upstreams.insert("pg03".to_owned(), "pg02".to_owned());
        assert_eq!(synchronous_wait(&tagged, usual), Duration::ZERO, "a cascade");
        view.standbys.pop();
        assert_eq!(synchronous_wait(&view, usual), Duration::ZERO);
    }

    #[test]
    fn the_primary_does_not_move_to_a_node_that_stops_too() {
        let mut view = three_nodes("potential");
        let target = |view: &ClusterView, leaving: &str| {
            instead(view, &leaving.split(' ').map(str::to_owned).collect::<Vec<_>>())
        };
        assert_eq!(target(&view, "pg01 pg03"), None);
        assert_eq!(target(&view, "pg01 pg02").as_deref(), Some("pg03"));
        assert_eq!(target(&view, "pg01 pg02 pg03"), None);
        view.standbys.remove(0);
        assert_eq!(target(&view, "pg01").as_deref(), Some("pg03"));
        view.unfit.push("pg03".to_owned());
        assert_eq!(target(&view, "pg01 pg02"), None);
    }
}
