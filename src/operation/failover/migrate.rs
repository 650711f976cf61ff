//! Moves the primary: prepare, migrate, settle, unmigrate.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use pgcm_postgres::terminated::Terminated;
use pgcm_system::{error::chain, span::millis};
use tokio::time::{Instant, sleep};

use crate::{
    manager::{PATIENCE, profile::Advice},
    model::{Check, Finding, Primary, Stage, finding::joined},
    operation::{
        failover::{Failover, Way, check::Checked},
        held_clients::HeldClients,
        pipeline::{Leftover, StepError},
        run::CALL_GRACE,
    },
    rpc::{
        PeerError,
        agent::{Agent, supervises},
        pb,
    },
};

/// No move is begun with less time than this.
const LEAST_MOVE: Duration = Duration::from_millis(500);
/// Clients that were just resumed are opening connections. Withdrawing the request may make the cluster manager compute a
/// new plan, which uses the processors, so that waits for this long.
pub(super) const CLIENTS_FIRST: Duration = Duration::from_millis(300);
/// Interval between two tries to find the primary.
const RETRY: Duration = Duration::from_millis(200);

/// The move of the primary. Stored before it is requested.
#[derive(Debug)]
pub(super) struct Moved {
    checked: Checked,
    /// The primary after the move, from the agent that was asked for it. Until that agent answers, it may
    /// still send the request to the cluster manager.
    answer: OnceLock<Primary>,
    /// The primary that the undo found.
    settled: OnceLock<Primary>,
    constraint_removed: AtomicBool,
    /// The same node may be the primary afterwards.
    may_stay: bool,
}

impl Moved {
    /// The primary since the request, as far as it is known.
    pub(super) fn primary(&self) -> Option<&Primary> {
        self.settled.get().or(self.answer.get())
    }

    /// The primary, if it is known to be a different node than before, or to have restarted.
    pub(super) fn new_primary(&self) -> Option<&Primary> {
        let has_restarted = self.may_stay && self.answer.get().is_some();
        self.primary().filter(|primary| has_restarted || primary.name != self.checked.primary.name)
    }
}

impl Failover {
    /// Makes the shutdown of the primary and the promotion of the target short, at the same time. Sessions that
    /// the replay on the target waits for are terminated, because clients would wait for them too.
    pub(super) async fn prepare(&self, checked: &Checked) -> Result<(), StepError> {
        let nodes = [&checked.primary.name, &checked.target];
        let agents = supervises(&checked.agents).filter(|agent| nodes.contains(&&agent.host));
        let timeout = self.options.prepare_timeout;
        let hastens =
            !self.options.synchronous_wait.is_zero() && checked.agents.iter().all(|it| it.drains);
        let call = |agent: Arc<Agent>, attempt| {
            let is_primary = agent.host == checked.primary.name;
            let moves = is_primary && self.options.way.is_move();
            let target = if moves { checked.target.clone() } else { String::new() };
            let request = pb::PrepareRequest {
                attempt: Some(attempt),
                timeout_ms: millis(timeout),
                target,
                hastens,
            };
            async move { Ok(agent.peer.prepare(request, timeout + CALL_GRACE).await) }
        };
        let mut errors = Vec::new();
        let on = |_: &Agent, prepared: &Result<(Vec<Terminated>, Result<(), PeerError>), _>| {
            let Ok((ended, result)) = prepared else { return };
            self.add_terminated(ended.clone());
            errors.extend(result.clone().err());
        };
        self.run.each(Stage::Prepare, agents.cloned().collect(), None, call, on).await;
        errors.retain(|_| !self.options.way.is_escort());
        StepError::unless_empty(&errors)
    }

    /// Moves the promoted role. Learns which node is then published as primary and writable.
    pub(super) async fn migrate(&self, checked: &Checked) -> Result<(), StepError> {
        let (budget, least) = (self.move_budget(), self.least_move());
        if budget < least {
            return Err(StepError::failed(format!(
                "only {budget:?} of pause-expiry is left for the move, and it needs at least {least:?}"
            )));
        }
        let moved = self.moved.get_or_init(|| Moved {
            checked: checked.clone(),
            answer: OnceLock::new(),
            settled: OnceLock::new(),
            constraint_removed: AtomicBool::new(!self.options.way.is_move()),
            may_stay: !self.options.way.is_move(),
        });
        let peer = &checked.supervise.peer;
        self.run.awaiting(Stage::Migrate, &[peer.name().to_owned()]);
        let answer = match &self.options.way {
            Way::Move => self.request_move(checked, budget).await.map_err(|it| it.to_string()),
            Way::Restart => {
                let restarted = peer.restart(self.run.claim(), true, budget, budget + RETRY).await;
                restarted.map_err(|it| it.to_string())
            }
            Way::Escort(stop) => stop.outlast(budget).await,
        };
        let answer = answer.map_err(StepError::failed)?;
        let stays = format!("{} is still the primary", answer.name);
        moved.answer.get_or_init(|| answer);
        moved.new_primary().map(drop).ok_or_else(|| StepError::failed(stays))
    }

    async fn request_move(
        &self,
        checked: &Checked,
        budget: Duration,
    ) -> Result<Primary, PeerError> {
        let request = pb::MigrateRequest {
            attempt: Some(self.run.claim()),
            target: checked.target.clone(),
            timeout_ms: millis(budget),
            constraint_lifetime_ms: millis(self.options.constraint_lifetime),
        };
        let (answer, ended) = checked.supervise.peer.migrate(request, budget + RETRY).await?;
        self.add_terminated(ended);
        Ok(answer)
    }

    /// How long a move may take now: the rest of the pause, minus a margin in which PgBouncers follow.
    pub(super) fn move_budget(&self) -> Duration {
        let expiry = self.options.pause_expiry;
        let margin = (expiry / 10).clamp(Duration::from_millis(100), Duration::from_secs(2));
        let left = self
            .held
            .get()
            .map_or(expiry, |held| held.deadline().saturating_duration_since(Instant::now()));
        left.saturating_sub(margin).min(self.options.move_timeout)
    }

    /// A finding if `pause-expiry` is too short for a move, even if the pause itself takes no time.
    pub(super) fn move_time(&self) -> Option<Finding> {
        let (budget, least) = (self.move_budget(), self.least_move());
        let words = format!(
            "pause-expiry ({:?}) leaves {budget:?} for the move, but past moves took so long that it needs at \
             least {least:?}",
            self.options.pause_expiry
        );
        let remedy = "raise failover.pause-expiry";
        (budget < least).then(|| Check::MoveTime.refuse(words, remedy))
    }

    /// Twice the median of past moves, but not more than any move may take.
    fn least_move(&self) -> Duration {
        let median = self.past.get().and_then(|past| past.median(Stage::Migrate.name()));
        let twice = median.map_or(LEAST_MOVE, |median| median * 2);
        twice.max(LEAST_MOVE).min(self.options.move_timeout)
    }

    /// Undoes a move that was begun but not confirmed: withdraws the request, and then waits for any primary.
    /// This process cannot know whether the demotion had begun.
    pub(super) async fn undo_migrate(&self, held: &HeldClients, moved: &Moved) -> Vec<Leftover> {
        if moved.new_primary().is_some() {
            return Vec::new();
        }
        // Without the lock, the constraint may belong to another attempt by now. Ours expires, and supervise
        // removes it earlier. Until then `settle` does not accept a primary that the constraint would still
        // demote.
        if !self.run.lock.is_lost() {
            // If this fails, the undo of the lock tries again, and reports what is left.
            self.clear_constraint(moved).await;
        }
        let until = held.deadline().max(Instant::now() + RETRY);
        match self.settle(&moved.checked, until).await {
            Ok(primary) => {
                moved.settled.get_or_init(|| primary);
                Vec::new()
            }
            Err(reason) => vec![Leftover::new(
                format!("which node is the primary is not known: {reason}"),
                format!("run `pgcm status`, and {}", moved.checked.manager.advice(Advice::Look)),
            )],
        }
    }

    /// Finds the primary. If the supervise on that node answers, its answer decides: others may not see yet
    /// that a demotion has begun.
    async fn settle(&self, checked: &Checked, until: Instant) -> Result<Primary, String> {
        let mut unconfirmed_since = None;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let call = |agent: Arc<Agent>, attempt| async move {
                agent.peer.settle(attempt, left, left + RETRY).await
            };
            let errors =
                match self.run.first(Stage::Migrate, checked.supervises(), None, call).await {
                    Ok(primary) => match self.confirm(checked, primary, until).await {
                        Ok((primary, true)) => return Ok(primary),
                        // Only this agent may know that a move has been requested. It may be starting again.
                        Ok((primary, false)) => {
                            let since: Instant =
                                *unconfirmed_since.get_or_insert_with(Instant::now);
                            if since.elapsed() >= PATIENCE || Instant::now() + RETRY >= until {
                                return Ok(primary);
                            }
                            sleep(RETRY).await;
                            continue;
                        }
                        Err(error) => vec![error],
                    },
                    Err(errors) => errors,
                };
            let overtaken = errors.iter().all(|error| matches!(error, PeerError::Stale { .. }));
            if overtaken || Instant::now() + RETRY >= until {
                return Err(joined(&errors).unwrap_or_default());
            }
            sleep(RETRY).await;
        }
    }

    /// Asks the supervise on `primary` itself. Returns `primary` and false if that does not answer.
    async fn confirm(
        &self,
        checked: &Checked,
        primary: Primary,
        until: Instant,
    ) -> Result<(Primary, bool), PeerError> {
        let found = supervises(&checked.agents).find(|agent| agent.host == primary.name);
        let Some(agent) = found else { return Ok((primary, true)) };
        let left = until.saturating_duration_since(Instant::now()).min(CALL_GRACE);
        match agent.peer.settle(self.run.claim(), left, left + RETRY).await {
            Ok(own) => Ok((own, true)),
            Err(PeerError::Unreachable { .. }) => Ok((primary, false)),
            // A slow machine may be in the middle of its demotion, so its answer is worth the whole pause.
            Err(PeerError::TimedOut { .. }) if primary.name != checked.primary.name => {
                Ok((primary, false))
            }
            Err(error) => Err(error),
        }
    }

    /// Removes the constraint, then the lock.
    pub(super) async fn unmigrate(&self, moved: &Moved) -> Result<(), StepError> {
        sleep(CLIENTS_FIRST).await;
        let clear = async {
            self.clear_own_constraint(moved).await;
            self.clear_constraint(moved).await
        };
        let (constraint, _) = tokio::join!(clear, self.note(Stage::Unmigrate));
        let lock = self.release_lock().await;
        constraint.or(lock).map_or(Ok(()), |leftover| Err(StepError::failed(leftover.what)))
    }

    /// Undoes the lock: removes everything that this attempt still owns, the lock last.
    pub(super) async fn undo_lock(&self, moved: Option<&Moved>) -> Vec<Leftover> {
        // The lock was lost, or the last step released it but could not remove the constraint. The constraint
        // may belong to another attempt by now.
        let gone = self.run.lock.is_lost() || !self.run.lock.is_taken();
        let constraint = match moved {
            Some(moved) if gone && !moved.constraint_removed.load(Relaxed) => {
                let expiry = moved
                    .checked
                    .manager
                    .advice(Advice::RequestLeft(self.options.constraint_lifetime));
                let remedy = format!(
                    "supervise removes it as soon as the primary stays without it; {expiry}"
                );
                let what = "the request to move the primary is left: this attempt no longer holds the lock";
                Some(Leftover::new(what, remedy))
            }
            Some(moved) => self.clear_constraint(moved).await,
            None => None,
        };
        constraint.into_iter().chain(self.release_lock().await).collect()
    }

    /// Asks the agent that made the constraint to remove it. Any other agent would have to search for it
    /// first.
    async fn clear_own_constraint(&self, moved: &Moved) {
        if moved.constraint_removed.load(Relaxed) {
            return;
        }
        let peer = &moved.checked.supervise.peer;
        let limit = PATIENCE + self.options.resume_timeout / 2;
        self.run.awaiting(Stage::Unmigrate, &[peer.name().to_owned()]);
        if peer.unmigrate(self.run.claim(), limit).await.is_ok() {
            moved.constraint_removed.store(true, Relaxed);
        }
    }

    /// Asks all agents to remove the constraint, if it is not removed yet. If a move may still be in progress,
    /// only the agent that was asked for it can stop it: the others may look before its constraint exists.
    async fn clear_constraint(&self, moved: &Moved) -> Option<Leftover> {
        if moved.constraint_removed.load(Relaxed) {
            return None;
        }
        let limit = PATIENCE + self.options.resume_timeout;
        let mover = moved.checked.supervise.peer.name();
        let decisive = moved.answer.get().is_none().then_some(mover);
        let call =
            |agent: Arc<Agent>, attempt| async move { agent.peer.unmigrate(attempt, limit).await };
        match self.run.first(Stage::Unmigrate, moved.checked.supervises(), decisive, call).await {
            Ok(_) => {
                moved.constraint_removed.store(true, Relaxed);
                None
            }
            Err(errors) => {
                let remedy = moved
                    .checked
                    .manager
                    .advice(Advice::RequestLeft(self.options.constraint_lifetime));
                let what = format!(
                    "the request to move the primary may be left: {}",
                    joined(&errors).unwrap_or_default()
                );
                Some(Leftover::new(what, remedy))
            }
        }
    }

    async fn release_lock(&self) -> Option<Leftover> {
        let taken = self.run.lock.is_taken();
        let error = self.run.lock.release().await.err().filter(|_| taken)?;
        Some(Leftover::new(
            format!("the lock is not released: {}", chain(&error)),
            format!("it expires within {:?}", self.options.lock_lease),
        ))
    }
}
