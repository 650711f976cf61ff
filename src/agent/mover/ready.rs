//! Prepares this node's Postgres for a move, before clients are held.

use std::{convert::Infallible, future::pending, mem, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::{
    observer::{LocalPostgres, Postgres, hot_pages::HotDatabase},
    standby::Standby,
    terminated::Terminated,
};
use pgcm_system::{clock, error::chain, poll::Poller};
use slog::{info, warn};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    agent::mover::{MoveError, Mover, POLL_INTERVAL, PREPARED_FOR},
    manager::{
        MoveRequest, Promotions,
        candidate::{self, NoSuccessor},
    },
};

/// The longest wait for Postgres to call the target synchronous. The resource agent needs one or two monitors for that.
const SYNCHRONOUS_WITHIN: Duration = Duration::from_secs(30);
/// An asynchronous standby with less WAL to replay is ready. During the shutdown of the primary clients wait for the
/// rest.
const ALMOST_NOTHING_BYTES: u64 = 16 << 20;
/// A CHECKPOINT before a move is repeated only if it took longer than this.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(300);
/// Interval between two questions whether a promotion waits for the replay. Promotions rarely wait, and each question
/// takes CPU time while clients are held.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(100);
/// How long after the move's time limit a promotion can still come, because the old primary was slow to stop.
const LATE_PROMOTION: Duration = Duration::from_mins(5);
/// [`PROMOTION_INTERVAL`] during that time. Usually no promotion comes any more.
const LATE_INTERVAL: Duration = Duration::from_secs(1);
/// A server that is being restarted fails each question.
const AFTER_ERROR: Duration = Duration::from_secs(1);

impl Mover<Postgres> {
    /// Makes the next shutdown or promotion of this node's Postgres short, and asks the cluster manager for the data
    /// that the move will need. On the primary, first waits until `target` may take over. Returns the sessions that were
    /// ended for this, also after an error, and how long the checkpoints took. `hastens` is for
    /// [`prepare_sync_standby`](crate::manager::LateSyncStandby::prepare_sync_standby).
    ///
    /// # Errors
    /// As [`Self::synchronize`], [`Self::catch_up`] and [`Self::checkpoints`].
    pub async fn prepare(
        &self,
        target: Option<&str>,
        hastens: bool,
        limit: Duration,
    ) -> (Vec<Terminated>, Result<Duration, MoveError>) {
        let begun = Instant::now();
        self.blockers.lock().clear();
        let mut asked = None;
        if let Some(target) = target {
            match self.synchronize(target, limit).await {
                Ok(request) => asked = request,
                Err(error) => return (Vec::new(), Err(error)),
            }
        }
        let hasten = async {
            if let Some(late) = self.manager.capabilities().late_sync_standby
                && let Err(error) = late.prepare_sync_standby(target, hastens).await
            {
                warn!(self.log, "the new primary will have its synchronous standby later";
                    "event" => "move.hasten.fail", "error" => %chain(&*error));
            }
            self.manager.observe().await
        };
        let left = || limit.saturating_sub(begun.elapsed());
        let ended = Mutex::default();
        let ready = async {
            self.catch_up(left(), &ended).await?;
            self.checkpoints(left()).await
        };
        let (took, seen) = tokio::join!(ready, hasten);
        if target.is_some()
            && took.is_ok()
            && let Ok(moves) = self.moves()
            && let Err(error) = moves.wait_until_idle(left()).await
        {
            return (ended.into_inner(), Err(MoveError::Manager(error)));
        }
        // The checkpoints can take minutes.
        if let Err(error) = self.may_be_synchronous(asked.as_ref()) {
            return (ended.into_inner(), Err(error));
        }
        *self.prepared.lock() = seen.ok().map(|seen| (Instant::now(), seen));
        (ended.into_inner(), took)
    }

    /// Repeats the part of [`Self::prepare`] that does not last, just before the pause.
    pub async fn prepare_finally(
        &self,
        limit: Duration,
    ) -> (Vec<Terminated>, Result<Duration, MoveError>) {
        let (begun, ended) = (Instant::now(), Mutex::default());
        let ready = async {
            if self.postgres.in_recovery().await? {
                let _ = timeout(limit / 2, self.postgres.expect_promotion(PREPARED_FOR)).await;
                let left = limit.saturating_sub(begun.elapsed());
                return self.catch_up(left, &ended).await.map(|()| Duration::ZERO);
            }
            self.checkpoints(limit).await
        };
        let took = ready.await;
        (ended.into_inner(), took)
    }

    /// Keeps the promotion of this node from sleeping, unless the resource agent does that. It never ends.
    pub async fn hasten_promotion(&self) -> Infallible {
        if let Promotions::Watched(_) = self.manager.promotions() {
            self.postgres.keep_recovery_awake().await;
        }
        pending().await
    }

    /// Starts a task that ends the sessions which a promotion of this node waits for. Of the cluster managers and resource
    /// agents, only pgcm's own agent does that too.
    ///
    /// The cluster manager goes on with a move whose caller is killed, or has given up after `limit`. So the task runs until
    /// the node is promoted, the next call replaces it, or `limit` and then [`LATE_PROMOTION`] are over.
    pub fn unblock_promotion(self: &Arc<Self>, limit: Duration) {
        let (mover, mut task) = (Arc::clone(self), JoinSet::new());
        task.spawn(async move {
            let _ = timeout(limit + LATE_PROMOTION, mover.until_promoted(limit)).await;
        });
        *self.unblocking.lock() = task;
    }

    /// Ends the sessions that a promotion waits for, and returns once this node is the primary. Looks less often after `limit`.
    async fn until_promoted(&self, limit: Duration) {
        let begun = Instant::now();
        let interval = || if begun.elapsed() < limit { PROMOTION_INTERVAL } else { LATE_INTERVAL };
        let on_end = |one: &Terminated| self.note_end(one, &self.blockers);
        let mut has_failed = false;
        while let Err(error) = self.postgres.unblock_promotion(interval, on_end).await {
            if !mem::replace(&mut has_failed, true) {
                info!(self.log, "cannot find out whether a promotion waits for a session, trying again";
                    "event" => "move.replay.blind", "error" => %chain(&error));
            }
            sleep(AFTER_ERROR).await;
        }
    }

    /// The sessions that [`Self::unblock_promotion`] has ended since the last [`Self::prepare`].
    pub fn ended_for_promotion(&self) -> Vec<Terminated> {
        self.blockers.lock().clone()
    }

    /// The pages that this node's Postgres uses most, as far as it lists them within `limit`.
    ///
    /// # Errors
    /// If Postgres does not answer.
    pub async fn hot_pages(&self, limit: Duration) -> Result<Vec<HotDatabase>, MoveError> {
        Ok(self.postgres.hot_pages(limit).await?)
    }

    /// Reads the pages of these `databases` into the buffers, for at most `limit`. Returns how many.
    ///
    /// # Errors
    /// If Postgres does not answer.
    pub async fn warm(&self, databases: &[HotDatabase], limit: Duration) -> Result<u64, MoveError> {
        Ok(self.postgres.warm(databases, limit).await?)
    }

    /// Waits until a standby has replayed almost all of its WAL. Ends the sessions that prevent that, and adds them to
    /// `ended`.
    ///
    /// # Errors
    /// [`MoveError::Behind`] or [`MoveError::Postgres`] if this takes longer than `limit`.
    async fn catch_up(
        &self,
        limit: Duration,
        ended: &Mutex<Vec<Terminated>>,
    ) -> Result<(), MoveError> {
        let on_end = |one: &Terminated| self.note_end(one, ended);
        let missing_bytes = self.postgres.catch_up(limit, on_end).await?.missing_bytes;
        if missing_bytes > 0 {
            return Err(MoveError::Behind { node: self.node.clone(), missing_bytes, limit });
        }
        Ok(())
    }

    /// Logs that the replay has waited for `one`, and adds it to `ended`.
    fn note_end(&self, one: &Terminated, ended: &Mutex<Vec<Terminated>>) {
        ended.lock().push(one.clone());
        warn!(self.log, "ended a session that kept this standby from replaying WAL";
            "event" => "move.replay.unblock", "pid" => one.pid, "user" => &one.user,
            "database" => &one.database, "application" => &one.application,
            "state" => &one.state, "age_ms" => one.age_ms);
    }

    /// Runs CHECKPOINT until that is short. Returns how long all of them took.
    ///
    /// # Errors
    /// [`MoveError::Postgres`] if the first one takes longer than `limit`.
    async fn checkpoints(&self, limit: Duration) -> Result<Duration, MoveError> {
        let (begun, mut last, mut together) = (Instant::now(), Duration::MAX, Duration::ZERO);
        loop {
            let left = limit.saturating_sub(begun.elapsed());
            let took = self.postgres.checkpoint(left).await?;
            together += took;
            // The shutdown writes what has changed during the last checkpoint. If another one does not shorten that, the
            // disk is not faster.
            let helps = took > SHORT_CHECKPOINT && took < last / 2;
            if !helps || took > limit.saturating_sub(begun.elapsed()) {
                return Ok(together);
            }
            last = took;
        }
    }
}

impl<P: LocalPostgres> Mover<P> {
    /// Waits until `target` is synchronous, so that it has every commit. Asks the cluster manager for that if necessary.
    /// If the operator chose asynchronous replication, first waits until `target` has almost every commit. That is enough
    /// if the cluster manager proves the rest. Returns the request, if it has made one.
    ///
    /// `limit` is for the whole preparation. This takes at most half of it, so that enough is left for the checkpoint.
    ///
    /// # Errors
    /// [`MoveError::NotSynchronous`] or [`MoveError::Behind`] if this takes too long, [`MoveError::NeverSynchronous`] if
    /// waiting is of no use, and [`MoveError::NoTarget`] if `target` cannot take over for another reason.
    pub async fn synchronize(
        &self,
        target: &str,
        limit: Duration,
    ) -> Result<Option<MoveRequest>, MoveError> {
        let (begun, within) = (Instant::now(), SYNCHRONOUS_WITHIN.min(limit / 2));
        let mut asked = None;
        loop {
            let (seen, facts) = tokio::join!(self.manager.observe(), self.postgres.facts());
            let seen = seen.map_err(MoveError::Manager)?;
            let facts = facts?;
            let is_potential = seen.member(target).is_some_and(|member| member.is_potential);
            let is_unproven = !self.manager.capabilities().proves_target
                && seen.member(target).is_some_and(|member| member.is_asynchronous);
            let chosen = candidate::choose(&seen, &self.node, &facts.standbys, Some(target));
            // Patroni 5 makes two checkpoints before it allows the promotion of its first synchronous standby.
            let is_admitting = chosen.as_ref().is_ok_and(|it| it.is_synchronous());
            let within = if is_admitting { limit / 2 } else { within };
            let not_synchronous =
                |awaited| MoveError::NotSynchronous { node: target.to_owned(), within, awaited };
            let was_asked = asked.is_some();
            let mut ask = async || {
                if was_asked {
                    return Ok(());
                }
                let until = clock::rfc3339_after(limit + PREPARED_FOR);
                let request = asked.insert(MoveRequest { target: target.to_owned(), until });
                let answer = self.moves()?.request_synchronous(request, &facts.standbys).await;
                answer.map_err(MoveError::Manager)
            };
            let late = match chosen {
                Ok(standby) if is_far_behind(standby) => MoveError::Behind {
                    node: target.to_owned(),
                    missing_bytes: standby.replay_lag_bytes,
                    limit: within,
                },
                Ok(_) if is_unproven => {
                    ask().await?;
                    not_synchronous("replication is still asynchronous".to_owned())
                }
                Ok(_) if !is_potential => return Ok(asked),
                // The resource agent allows the promotion a moment after Postgres calls the standby synchronous.
                Ok(_) => not_synchronous(
                    "the cluster manager does not allow its promotion yet".to_owned(),
                ),
                Err(NoSuccessor::NotSynchronous { sync_state, .. })
                    if is_potential || was_asked =>
                {
                    ask().await?;
                    not_synchronous(format!(
                        "in pg_stat_replication, Postgres still calls it {sync_state}"
                    ))
                }
                // Its walreceiver reconnects after some changes of its settings.
                Err(
                    why @ (NoSuccessor::NotConnected { .. } | NoSuccessor::NotStreaming { .. }),
                ) => MoveError::NoTarget(why),
                Err(why) => return Err(MoveError::NoTarget(why)),
            };
            self.may_be_synchronous(asked.as_ref())?;
            if !Poller::until(begun + within, POLL_INTERVAL).again().await {
                return Err(late);
            }
        }
    }

    /// Fails if the request that [`Self::synchronize`] has `asked` with is known to have no effect any more.
    fn may_be_synchronous(&self, asked: Option<&MoveRequest>) -> Result<(), MoveError> {
        let Some(request) = asked else { return Ok(()) };
        let Some(why) = self.moves()?.why_never_synchronous(request) else { return Ok(()) };
        Err(MoveError::NeverSynchronous { node: request.target.clone(), why })
    }
}

/// Whether `standby` is asynchronous and lags too far to take over. Commits do not wait for such a standby.
fn is_far_behind(standby: &Standby) -> bool {
    !standby.is_synchronous() && standby.replay_lag_bytes > ALMOST_NOTHING_BYTES
}
