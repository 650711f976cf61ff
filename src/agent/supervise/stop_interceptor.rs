//! Takes the clients away from this node when somebody has asked its cluster manager to stop Postgres.
//!
//! On the primary it runs the operation [`ManagerStop`].

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::standby::Standby;
use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::{
    sync::{OwnedMutexGuard, RwLock, watch},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    agent::{
        mover::{Mover, restart::Before},
        supervise::publish::Latest,
    },
    manager::{Task, notice::StopInterceptor},
    model::{Attempt, Member, Observation, Primary, RESTORE},
    operation::{
        context::Context,
        driver, hand_over,
        leaving::{ANSWER, Leaving},
        manager_stop::{ManagerStop, PendingStop},
        options::OperationOptions,
    },
    rpc::PeerOptions,
};

/// Limit for the agents' answers. The next constants limit the checkpoint, the search for a moment to pause, and the
/// last try. With [`EARLIER_MOVE_AND_DRAIN`] they are less than [`LONGEST`](pgcm_system::stop_notice::LONGEST), so the
/// cluster manager still waits when clients are held.
const ANSWERS: Duration = Duration::from_secs(2);
const CHECKPOINT: Duration = Duration::from_secs(2);
const DRAIN: Duration = Duration::from_secs(5);
const LAST_TRY: Duration = Duration::from_secs(2);
/// Limit for the end of an earlier move, and for the standbys to follow it.
const EARLIER_MOVE: Duration = Duration::from_millis(6500);
/// Limit for [`EARLIER_MOVE`] and the search for a moment to pause together. Commits matter more than a calm moment.
const EARLIER_MOVE_AND_DRAIN: Duration = Duration::from_millis(7500);
/// The least time for the search for a moment to pause, however long an earlier move has taken.
const LEAST_DRAIN: Duration = Duration::from_millis(100);
/// For this long after a stop notice, the last poll may still show the state during an earlier move.
const OUTDATED: Duration = Duration::from_millis(3500);
const STANDBYS_POLL: Duration = Duration::from_millis(100);
/// The longest wait for clients to leave a standby that is about to stop.
const READERS_LEAVE: Duration = Duration::from_secs(10);
/// How much longer than [`READERS_LEAVE`] clients are kept from a stopping standby, unless it has restarted.
const STOPS_WITHIN: Duration = Duration::from_secs(30);

/// Holds the clients of a primary, or sends away the readers of a standby, before the cluster manager may stop it.
pub struct ClientEvacuator {
    pub node: String,
    /// The context for the operation that holds clients. It has the options of a usual failover.
    pub context: Context,
    pub mover: Arc<Mover>,
    pub latest: watch::Receiver<Arc<Latest>>,
    /// Locked until the stopped primary is back or replaced. Stop notices until then belong to the same stop.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    /// Read while the operation runs. supervise ends only afterwards: a sidecar gets its signal in the middle of the move.
    pub at_work: Arc<RwLock<()>>,
}

#[tonic::async_trait]
impl StopInterceptor for ClientEvacuator {
    fn is_ready(&self) -> bool {
        let latest = self.latest.borrow();
        // The cluster manager may show the stop already, so the published view says which role this node has for clients.
        let view = latest.view();
        // A cluster manager that exits may be silent for long before it stops a standby.
        let is_standby = latest.local.as_ref().is_ok_and(|it| it.in_recovery);
        latest.observed.as_ref().map_or(is_standby, Observation::has_quorum)
            && view
                .is_some_and(|it| it.primary.name == self.node || it.readers.contains(&self.node))
            && !self.context.store.is_passive()
            && !self.mover.is_at_work()
            && self.turn.try_lock().is_ok()
    }

    async fn intercept(&self, stop: Task, limit: Duration) {
        let (begun, at_work) = (Instant::now(), self.at_work.read().await);
        let earlier_ends = begun + time_for_earlier_move(limit);
        let (before, mut holder) =
            tokio::join!(self.mover.before(), hand_over::holder(&self.context.store));
        if before.as_ref().is_ok_and(Before::is_primary) {
            let is_moving = holder.as_ref().is_some_and(Attempt::moves_the_primary);
            if is_moving {
                // That failover has made this node the primary, and is about to send clients here.
                let _ = timeout_at(earlier_ends, hand_over::until_no_failover(&self.context.store))
                    .await;
            }
            if self.await_standbys(begun, earlier_ends).await || is_moving {
                holder = hand_over::holder(&self.context.store).await;
            }
        }
        let drain = time_for_drain(limit, begun.elapsed());
        // After the stop for a restore there is no primary for which clients could wait.
        let is_left =
            holder.as_ref().is_some_and(|it| it.concerns_clients() || it.purpose == RESTORE);
        let (Ok(before), false) = (before, is_left) else {
            info!(self.context.log, "pgcm holds no clients for this stop of Postgres: either a failover or a restore \
                is running, or Postgres does not answer"; "event" => "escort.skip");
            return;
        };
        info!(self.context.log, "the cluster manager is about to stop Postgres; its clients leave first";
            "event" => "escort.begin", "is_primary" => before.is_primary());
        if before.is_primary() {
            let turn = Arc::clone(&self.turn).lock_owned().await;
            let stop = Mutex::new(Some((stop, turn)));
            let announced = DelayedStop { mover: Arc::clone(&self.mover), before, stop };
            self.hold(announced, holder.map(|it| it.id), drain).await;
        } else {
            drop(at_work);
            self.context.stop.run_until_cancelled(self.send_readers_away(before, stop)).await;
        }
    }
}

impl ClientEvacuator {
    /// Waits for standbys to connect to this primary: the cluster manager may promote one that has not, and lose all
    /// commits here. Returns whether it has waited.
    async fn await_standbys(&self, begun: Instant, until: Instant) -> bool {
        let mut missing = Vec::new();
        let all_follow = async {
            // A Postgres that does not answer must stop at once.
            while let Ok(connected) = self.mover.followers().await {
                let latest = Arc::clone(&self.latest.borrow());
                let members = latest.observed.iter().flat_map(|seen| &seen.members);
                let is_away = |it: &&Member| {
                    it.name != self.node && !connected.iter().any(|one| one.name == it.name)
                };
                let (is_early, is_safe) =
                    (begun.elapsed() < OUTDATED, connected.iter().any(Standby::is_synchronous));
                let awaited =
                    members.filter(is_away).filter(|it| is_awaited(it, is_early, is_safe));
                let awaited = Vec::from_iter(awaited.map(|it| it.name.clone()));
                if awaited.is_empty() {
                    break;
                }
                missing = awaited;
                sleep(STANDBYS_POLL).await;
            }
        };
        if timeout_at(until, all_follow).await.is_err() {
            warn!(self.context.log, "not all standbys are connected to this primary, and its stop cannot wait longer";
                "event" => "escort.standbys.fail", "standbys" => missing.join(", "));
        }
        !missing.is_empty()
    }

    /// Runs the operation that holds clients during the stop, with limits that end before the cluster manager gives up.
    async fn hold(&self, stopping: DelayedStop, lender: Option<String>, drain: Duration) {
        let usual = self.context.options.clone();
        let pause_timeout = usual.pause_timeout.min(LAST_TRY);
        let context = self.context.with(OperationOptions {
            holder: format!("{} (begun by the cluster manager)", self.node),
            lender,
            health_check_timeout: usual.health_check_timeout.min(ANSWERS),
            resume_timeout: usual.resume_timeout.min(ANSWERS),
            lock_timeout: Duration::ZERO,
            prepare_timeout: CHECKPOINT,
            drain_timeout: usual.drain_timeout.min(drain),
            pause_timeout,
            terminate_after: Some(pause_timeout / 2),
            ..hand_over::options(usual, drain)
        });
        driver::run(&context, || ManagerStop::new(&self.node, &stopping)).await;
    }

    /// Takes this standby out of the pools for reads, lets the `stop` begin, and keeps it out until it has restarted.
    async fn send_readers_away(&self, before: Before, stop: Task) {
        let lifetime = READERS_LEAVE + STOPS_WITHIN;
        let Ok(leaving) = Leaving::begin(&self.context.store, &self.node, lifetime).await else {
            return;
        };
        let peers = PeerOptions { connect_limit: ANSWER, ..self.context.peers() };
        if !leaving.is_unused(None, &self.context.options.endpoints, &peers, READERS_LEAVE).await {
            warn!(self.context.log, "clients still read from this standby, and get errors"; "event" => "escort.readers.fail");
        }
        stop.await;
        let _ = self.mover.wait_for_restart(before, STOPS_WITHIN).await;
        leaving.end().await;
    }
}

/// How much of the cluster manager's `limit` an earlier move and its standbys get. That wait guards commits, so it leaves
/// only the time that a hold usually needs.
fn time_for_earlier_move(limit: Duration) -> Duration {
    EARLIER_MOVE.min(limit.saturating_sub(LAST_TRY).max(limit / 2))
}

/// How much of that `limit` the search for a moment to pause gets, when this much is `spent`.
fn time_for_drain(limit: Duration, spent: Duration) -> Duration {
    // Agents that are late or new get half of the time for a second question.
    let fixed = ANSWERS + ANSWERS / 2 + CHECKPOINT + LAST_TRY;
    let both = EARLIER_MOVE_AND_DRAIN.min(limit.saturating_sub(fixed));
    both.saturating_sub(spent).clamp(LEAST_DRAIN, DRAIN)
}

/// Whether to wait for a standby that is not connected. If it `is_early`, Postgres may have started since the observation,
/// and a failover may just have ended synchronous replication. It `is_safe` if commits wait for another standby.
fn is_awaited(standby: &Member, is_early: bool, is_safe: bool) -> bool {
    let may_lose = if standby.runs_postgres {
        standby.unfit.is_none() && (is_early || standby.is_asynchronous)
    } else {
        is_early && !is_safe && standby.online && standby.is_stopped
    };
    may_lose && !standby.is_detached
}

/// A stop of the primary that the cluster manager has announced, and delays until pgcm releases it.
struct DelayedStop {
    mover: Arc<Mover>,
    before: Before,
    stop: Mutex<Option<(Task, OwnedMutexGuard<()>)>>,
}

#[tonic::async_trait]
impl PendingStop for DelayedStop {
    async fn release_and_wait(&self, limit: Duration) -> Result<Primary, String> {
        let (stop, _turn) = self.stop.lock().take().unzip();
        if let Some(stop) = stop {
            stop.await;
        }
        self.mover
            .wait_for_restart(self.before, limit)
            .await
            .map_err(|error| chain(&error).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_limit_costs_the_drain_before_the_wait_for_standbys() {
        for (limit_s, expected_ms) in [(15, [6500, 5000]), (8, [6000, 1000]), (5, [3000, 100])] {
            let limit = Duration::from_secs(limit_s);
            let shares = [time_for_earlier_move(limit), time_for_drain(limit, Duration::ZERO)];
            assert_eq!(shares.map(|it| it.as_millis()), expected_ms, "{limit:?}");
        }
    }

    #[test]
    fn only_a_standby_that_could_be_promoted_without_commits_is_awaited_for_long() {
        let fit = Member {
            name: "pg02".to_owned(),
            address: None,
            port: None,
            online: true,
            is_lost: false,
            runs_postgres: true,
            is_stopped: false,
            is_potential: false,
            is_never_synchronous: false,
            is_asynchronous: true,
            is_reserved: false,
            is_detached: false,
            priority: Member::PRIORITY,
            unfit: None,
        };
        let unfit = Member { unfit: Some("no".to_owned()), ..fit.clone() };
        let starting = Member {
            runs_postgres: false,
            is_stopped: true,
            is_asynchronous: false,
            ..unfit.clone()
        };
        assert!(!is_awaited(&starting, true, true));
        for (standby, early_and_late) in [
            (Member { is_asynchronous: false, ..fit.clone() }, [true, false]),
            (Member { is_detached: true, ..fit.clone() }, [false, false]),
            (Member { online: false, ..starting.clone() }, [false, false]),
            (starting, [true, false]),
            (unfit, [false, false]),
            (fit, [true, true]),
        ] {
            assert_eq!(
                [true, false].map(|it| is_awaited(&standby, it, false)),
                early_and_late,
                "{standby:?}"
            );
        }
    }
}
