//! Moves the primary. The failover asks the supervise on the primary to do this.

mod commits;
mod complete;
pub mod ready;
mod receivers;
pub mod restart;
pub mod terminate;
mod withdraw;

use std::{future::Future, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::{
    facts::LocalFacts,
    observer::{LocalPostgres, Postgres, PostgresError},
    standby::Standby,
    terminated::Terminated,
};
use pgcm_system::{clock, error::chain, poll::Poller};
use slog::{Logger, info};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    agent::mover::complete::{COMPLETE_POLL_INTERVAL, COMPLETE_WITHIN, until_complete},
    manager::{
        ClusterManager, ManagerError, MovePrimary, MoveRequest,
        candidate::{self, NoSuccessor},
    },
    model::{CLUSTER, Observation, Primary},
    store::Store,
};

/// The cluster manager's answer from the preparation is used for this long. Asking again takes 0.1 s or more while
/// clients wait.
const PREPARED_FOR: Duration = Duration::from_secs(20);
/// Interval between two polls if no watch reports a change. Polls take CPU time that the move needs.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("there is no standby to move to: {0}")]
    NoTarget(NoSuccessor),
    #[error(
        "{node} did not become the synchronous standby within {within:?}: {awaited}; the reason is in the log of \
         the cluster manager on the primary"
    )]
    NotSynchronous { node: String, within: Duration, awaited: String },
    #[error("pgcm has stopped making {node} synchronous: {why}")]
    NeverSynchronous { node: String, why: &'static str },
    #[error("{}", match .primary {
        Some(node) => format!("this node is not the primary, {node} is; ask `pgcm supervise` on that node"),
        None => "this node is not the primary, and no other node is".to_owned(),
    })]
    NotPrimaryHere { primary: Option<String> },
    #[error(
        "the move was reversed, and {node} is the primary again, on timeline {timeline}: {why}"
    )]
    Reversed { node: String, timeline: u32, why: String },
    #[error("attempt {attempt} was withdrawn before the move was requested; nothing was touched")]
    Withdrawn { attempt: String },
    #[error(
        "attempt {attempt} was replaced by a newer one, which may have made its own request to move the primary by \
        now"
    )]
    Overtaken { attempt: String },
    #[error(
        "pgcm leaves its request in the cluster manager for now, because without it the primary could move again; `pgcm supervise` withdraws it by itself: \
        {reason}"
    )]
    Needed { reason: String },
    #[error("Postgres on this node has another role now; nothing was restarted")]
    OtherRole,
    #[error("the restart has failed, and Postgres may be down")]
    NotRestarted(#[source] ManagerError),
    #[error("Postgres did not accept connections again within {limit:?}")]
    NotBack { limit: Duration },
    #[error("the primary does not move")]
    Dropped(#[source] ManagerError),
    #[error("no new primary was published within {limit:?}; {seen}")]
    TimedOut { limit: Duration, seen: String },
    #[error("{found} of {wanted} standbys became synchronous within {limit:?}")]
    NoStandby { found: u64, wanted: u64, limit: Duration },
    #[error("cannot ask the cluster manager")]
    Manager(#[source] ManagerError),
    #[error("cannot query Postgres on this node")]
    Postgres(#[from] PostgresError),
    #[error(
        "{node} still has {} MB of WAL to replay after {limit:?}; wait until the primary writes less, or until no pause, \
         delay or series of short queries holds up the replay there", missing_bytes.div_ceil(1 << 20)
    )]
    Behind { node: String, missing_bytes: u64, limit: Duration },
}

/// Moves the primary away from this node through the cluster manager, and restarts this node's Postgres.
pub struct Mover<P = Postgres> {
    node: String,
    manager: Arc<dyn ClusterManager>,
    postgres: Arc<P>,
    store: Arc<Store>,
    log: Logger,
    /// Held while a move is requested or withdrawn, so that the later call wins.
    turn: tokio::sync::Mutex<()>,
    /// The ID of the failover attempt that was withdrawn last. Its late requests are refused.
    withdrawn: Mutex<Option<String>>,
    /// The cluster as it was seen in the preparation of the move, and when.
    prepared: Mutex<Option<(Instant, Observation)>>,
    /// The receivers of WAL that the last move has disconnected.
    receivers: Mutex<Vec<Terminated>>,
    /// The sessions that supervise has ended for the last promotion of this node.
    blockers: Mutex<Vec<Terminated>>,
    /// The task that ends those sessions.
    unblocking: Mutex<JoinSet<()>>,
    /// Counts the running moves and restarts: each holds a clone.
    at_work: Arc<()>,
}

impl<P: LocalPostgres> Mover<P> {
    /// Creates a mover for `node`, the cluster manager's name of this machine.
    pub fn new(
        node: String,
        manager: Arc<dyn ClusterManager>,
        postgres: Arc<P>,
        store: Arc<Store>,
        log: Logger,
    ) -> Self {
        Self {
            node,
            manager,
            postgres,
            store,
            log,
            turn: tokio::sync::Mutex::default(),
            withdrawn: Mutex::default(),
            prepared: Mutex::default(),
            receivers: Mutex::default(),
            blockers: Mutex::default(),
            unblocking: Mutex::default(),
            at_work: Arc::default(),
        }
    }

    /// Whether pgcm has asked for the next stop of this node's Postgres.
    pub fn is_at_work(&self) -> bool {
        Arc::strong_count(&self.at_work) > 1
    }

    /// Moves the primary to `target`, or to the synchronous standby.
    ///
    /// Returns once another node is published as primary on a newer timeline. That node then accepts writes.
    /// The request to the cluster manager expires after `lifetime`. `limit` bounds the whole call.
    ///
    /// # Errors
    /// After [`MoveError::NoTarget`], [`MoveError::NotPrimaryHere`] and [`MoveError::Withdrawn`] nothing was
    /// changed. After any other error, call [`Self::unmigrate`] and [`Self::settle`] to find out which node
    /// is the primary.
    pub async fn migrate(
        &self,
        attempt: &str,
        target: Option<&str>,
        limit: Duration,
        lifetime: Duration,
    ) -> Result<Primary, MoveError> {
        let (begun, _at_work) = (Instant::now(), Arc::clone(&self.at_work));
        let (seen, facts) = tokio::join!(self.seen_for_move(), self.postgres.facts());
        let seen = seen?;
        if !seen.is_primary(&self.node) {
            return Err(MoveError::NotPrimaryHere { primary: seen.promoted.into_iter().next() });
        }
        let mut facts = facts?;
        let poller = Poller::until(begun + COMPLETE_WITHIN.min(limit), COMPLETE_POLL_INTERVAL);
        let target = self.successor(&seen, &mut facts, target, poller).await?;
        let members: Vec<String> = seen.members.iter().map(|it| it.name.clone()).collect();
        let has_receivers =
            !self.is_withdrawn(attempt) && self.end_receivers(&members, facts.written).await?;
        let turn = self.turn.lock().await;
        let left = limit.saturating_sub(begun.elapsed());
        if left.is_zero() {
            let seen = "the move was not requested, because no time was left".to_owned();
            return Err(MoveError::TimedOut { limit, seen });
        }
        if self.is_withdrawn(attempt) {
            return Err(MoveError::Withdrawn { attempt: attempt.to_owned() });
        }
        let request = MoveRequest { target: target.name, until: clock::rfc3339_after(lifetime) };
        self.moves()?.request_move(&request).await.map_err(MoveError::Manager)?;
        drop(turn);
        info!(self.log, "requested a move of the primary"; "event" => "move.primary.begin",
            "attempt" => attempt, "from" => &self.node, "to" => &request.target,
            "until" => &request.until);
        let left = limit.saturating_sub(begun.elapsed());
        let primary = tokio::select! {
            biased;
            primary = Box::pin(self.published_after(facts.timeline, limit, left)) => primary?,
            why = self.dropped(self.moves()?, &request, facts.timeline) => return Err(MoveError::Dropped(why)),
            never = self.keep_away(&members, has_receivers) => match never {},
        };
        info!(self.log, "the primary has moved"; "event" => "move.primary.done",
            "attempt" => attempt, "to" => &primary.name, "timeline" => primary.timeline);
        Ok(primary)
    }

    /// Returns the standby that takes over, once it has every commit. Keeps `facts` up to date until then.
    async fn successor(
        &self,
        seen: &Observation,
        facts: &mut LocalFacts,
        target: Option<&str>,
        poller: Poller,
    ) -> Result<Standby, MoveError> {
        // The preparation has made it synchronous. Since then its walreceiver may have reconnected because of that.
        let may_pass = |why: &_| {
            matches!(
                why,
                NoSuccessor::NotConnected { .. }
                    | NoSuccessor::NotStreaming { .. }
                    | NoSuccessor::NotSynchronous { .. }
            )
        };
        let target = loop {
            match candidate::choose(seen, &self.node, &facts.standbys, target) {
                Ok(chosen) => break chosen.clone(),
                Err(why) if may_pass(&why) && poller.again().await => {}
                Err(why) => return Err(MoveError::NoTarget(why)),
            }
            *facts = self.postgres.facts().await?;
        };
        // Commits that did not wait for the target may still be on their way to it.
        let manager = self.manager.capabilities();
        let may_lack = target.sync_state != "sync"
            || manager.late_sync_standby.is_some_and(|it| it.is_synchronous_for_now());
        if may_lack && !manager.proves_target {
            until_complete(&*self.postgres, &target, facts.written, poller).await?;
        }
        Ok(target)
    }

    /// The cluster manager's ability to move the primary, or an error if it has none.
    fn moves(&self) -> Result<&dyn MovePrimary, MoveError> {
        self.manager.capabilities().moves().map_err(MoveError::Manager)
    }

    fn is_withdrawn(&self, attempt: &str) -> bool {
        self.withdrawn.lock().as_deref() == Some(attempt)
    }

    /// The cluster manager's state from the preparation of the move, if that is recent. Otherwise asks again.
    async fn seen_for_move(&self) -> Result<Observation, MoveError> {
        let prepared = self.prepared.lock().take();
        match prepared {
            Some((at, seen)) if at.elapsed() < PREPARED_FOR => Ok(seen),
            _ => self.manager.observe().await.map_err(MoveError::Manager),
        }
    }

    /// Returns once it is clear that the cluster manager does not move the primary. Otherwise clients would wait for
    /// the whole limit in vain. `timeline` is the one before the move.
    async fn dropped(
        &self,
        moves: &dyn MovePrimary,
        request: &MoveRequest,
        timeline: u32,
    ) -> ManagerError {
        loop {
            let why = moves.dropped(request).await;
            let facts = self.postgres.facts().await;
            if facts.is_ok_and(|facts| facts.writable && facts.timeline == timeline) {
                return why;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a primary on a newer `timeline` is published, at most for `left`. Errors name the whole `limit`.
    async fn published_after(
        &self,
        timeline: u32,
        limit: Duration,
        left: Duration,
    ) -> Result<Primary, MoveError> {
        let mut seen = "nothing was read from the store".to_owned();
        let wake = Notify::new();
        let search = async {
            loop {
                match self.published().await {
                    Err(reason) => seen = reason,
                    Ok(None) => seen = "the store names no primary".to_owned(),
                    Ok(Some(primary)) if primary.timeline > timeline => return primary,
                    Ok(Some(Primary { name, timeline, .. })) => {
                        seen = format!("the store still names {name} on timeline {timeline}");
                    }
                }
                next_look(&wake).await;
            }
        };
        match self.woken(left, &wake, search).await {
            Some(primary) if primary.name == self.node => {
                let why = self.moves()?.why_reversed(limit).await.unwrap_or_else(|| {
                    "the reason is in the log of the cluster manager on the node that was to become the primary".to_owned()
                });
                Err(MoveError::Reversed { node: primary.name, timeline: primary.timeline, why })
            }
            Some(primary) => Ok(primary),
            None => Err(MoveError::TimedOut { limit, seen: self.complete(seen).await }),
        }
    }

    /// The primary that is published in etcd. For what the cluster manager and Postgres on this node say, see the
    /// publisher's `Latest`.
    async fn published(&self) -> Result<Option<Primary>, String> {
        let view = self.store.view().await.map_err(|error| chain(&error).to_string())?;
        Ok(view.map(|view| view.primary))
    }

    /// Runs `search` for at most `limit`. Notifies `wake` each time that `/cluster` changes in etcd.
    async fn woken<T>(
        &self,
        limit: Duration,
        wake: &Notify,
        search: impl Future<Output = T>,
    ) -> Option<T> {
        let watched = async {
            tokio::select! {
                found = search => found,
                never = self.store.wake_on_change(CLUSTER, wake, &self.log) => match never {},
            }
        };
        timeout(limit, watched).await.ok()
    }

    /// Appends the nodes that the cluster manager has promoted to `seen`, the explanation of a timeout.
    async fn complete(&self, seen: String) -> String {
        match self.manager.observe().await {
            Ok(now) if now.promoted.is_empty() => {
                let why = self
                    .moves()
                    .ok()
                    .and_then(MovePrimary::why_no_primary)
                    .map(|why| format!("; {why}"));
                format!("{seen}; no node is promoted{}", why.unwrap_or_default())
            }
            Ok(now) => format!("{seen}; promoted: {}", now.promoted.join(" and ")),
            Err(error) => format!("{seen}; {}", chain(&*error)),
        }
    }
}

/// Waits for `wake`, at most for [`POLL_INTERVAL`].
async fn next_look(wake: &Notify) {
    let _ = timeout(POLL_INTERVAL, wake.notified()).await;
}
