//! Holds clients during the move, and terminates transactions that block that, if the operator asked for it.

use std::{sync::Arc, time::Duration};

use pgcm_system::error::chain;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{Check, Found, Primary, Stage},
    operation::{
        drain::{Drain, Next, Terms},
        failover::{
            Failover,
            check::{Checked, MOMENT},
            migrate::Moved,
        },
        held_clients::{HeldClients, Limits, Try},
        pipeline::{Leftover, StepError, StepErrorKind},
        progress::Event,
    },
    rpc::agent::Agent,
    store::lock::LockError,
};

/// Limit for each question. Clients wait during this time.
const LIMIT: Duration = Duration::from_secs(2);
/// Limit for a terminate request. It is longer than the agent's query takes (unless `postgres.query-timeout`
/// was raised), because the report must name what was terminated.
const TERMINATE: Duration = Duration::from_secs(4);
/// Interval between two rounds. A later tier can bring new transactions.
const AGAIN: Duration = Duration::from_millis(300);

/// While pgcm waits, it prepares the nodes again after this long, so that the shutdown has little to write.
const PREPARED_FOR: Duration = Duration::from_secs(15);

impl Failover {
    /// How long pgcm may look for a moment to pause. Zero if one of the `agents` is too old for several tries.
    pub(super) fn drain_timeout(&self, agents: &[Arc<Agent>]) -> Duration {
        if agents.iter().all(|it| it.drains) { self.options.drain_timeout } else { Duration::ZERO }
    }

    pub(super) fn terms(&self, agents: &[Arc<Agent>], findings: &[Found]) -> Terms {
        let options = &self.options;
        let timeout = self.drain_timeout(agents);
        Terms {
            timeout,
            budget: options.drain_budget,
            // With a single try too, nobody waits longer than the budget.
            pause_timeout: options
                .drain_budget
                .filter(|_| timeout.is_zero() && options.terminate_after.is_none())
                .map_or(options.pause_timeout, |it| (it / 2).min(options.pause_timeout)),
            pause_expiry: options.pause_expiry,
            is_impatient: findings.iter().any(|it| it.finding.check == Check::ClientLimits),
            insists: options.terminate_after.is_some(),
            spared: if agents.iter().all(|it| it.drains) {
                options.disconnect_sessions.clone()
            } else {
                Vec::new()
            },
            call_limit: options.health_check_timeout,
        }
    }

    pub(super) async fn pause(&self, checked: &Checked) -> Result<(), StepError> {
        let super::FailoverOptions { pause_expiry, resume_timeout, .. } = self.options;
        let limits = Limits { pause_expiry, resume_timeout };
        let held = self.held.get_or_init(|| HeldClients::new(&checked.agents, limits));
        let terms = self.terms(&checked.agents, &self.observed.lock().findings);
        let is_single = terms.timeout.is_zero();
        let mut drain = Drain::new(&self.run, held, (&checked.primary, &checked.supervise), terms);
        let result = self.drain(checked, held, &mut drain).await;
        self.held_first.get_or_init(|| drain.held_first.iter().cloned().collect());
        if is_single {
            return result;
        }
        // What the checks saw is over.
        let findings = &mut self.observed.lock().findings;
        findings.retain(|it| it.finding.check != Check::OpenTransactions || it.overridden);
        if result
            .as_ref()
            .is_err_and(|it| matches!(it.kind, StepErrorKind::Busy | StepErrorKind::Refused))
        {
            findings.push(drain.cause().into());
        }
        result
    }

    /// Tries until all clients are held.
    async fn drain(
        &self,
        checked: &Checked,
        held: &HeldClients,
        drain: &mut Drain<'_>,
    ) -> Result<(), StepError> {
        let mut prepared_at = Instant::now();
        loop {
            let next = drain.next().await?;
            // It would join the pause only during the move, when its transactions fail.
            if matches!(next, Next::Try(_))
                && checked.at.elapsed() > MOMENT
                && self.has_new_agent().await?
            {
                return Err(StepError::new(
                    StepErrorKind::Outdated,
                    "an agent has started since the checks",
                ));
            }
            match next {
                Next::Try(this) if self.try_once(checked, held, drain, &this).await? => {
                    return Ok(());
                }
                // The lock shows that clients work.
                Next::Try(_) => self.note(Stage::Prepare).await.map_err(lost)?,
                Next::Wait => {}
                Next::GiveUp => {
                    let has_held = !held.given_up().is_empty()
                        || !drain.held_first.is_empty()
                        || !self.terminated.lock().is_empty();
                    let kind = if has_held { StepErrorKind::Busy } else { StepErrorKind::Refused };
                    return Err(StepError::new(
                        kind,
                        "no moment came at which all clients could be held",
                    ));
                }
            }
            if prepared_at.elapsed() > PREPARED_FOR {
                let done = CancellationToken::new();
                let prepare = async { (self.prepare(checked).await, done.cancel()).0 };
                let watch = async {
                    while !done.is_cancelled() {
                        drain.watch().await?;
                    }
                    Ok(())
                };
                tokio::try_join!(prepare, watch)?;
                prepared_at = Instant::now();
            }
        }
    }

    /// Returns whether all clients are held.
    async fn try_once(
        &self,
        checked: &Checked,
        held: &HeldClients,
        drain: &mut Drain<'_>,
        this: &Try,
    ) -> Result<bool, StepError> {
        held.begin();
        self.note(Stage::Pause).await.map_err(lost)?;
        let done = CancellationToken::new();
        let holding = async {
            let result = drain.hold_all(this, |ended| self.add_terminated(ended)).await;
            done.cancel();
            result
        };
        if this.is_repeatable {
            return holding.await;
        }
        tokio::join!(holding, self.terminate_blockers(checked, held, &done)).0
    }

    pub(super) async fn follow(
        &self,
        checked: &Checked,
        held: &HeldClients,
        new: &Primary,
    ) -> Result<(), StepError> {
        self.await_standby(checked, new).await;
        held.follow(&self.run, new.address).await
    }

    /// If the primary may have changed, each PgBouncer first follows the new one.
    pub(super) async fn undo_pause(
        &self,
        held: &HeldClients,
        moved: Option<&Moved>,
    ) -> Vec<Leftover> {
        let new = moved.and_then(Moved::new_primary).filter(|_| held.are_waiting());
        if let Some((checked, new)) = self.checked.get().zip(new) {
            self.await_standby(checked, new).await;
        }
        held.undo(&self.run, moved.and_then(Moved::primary).map(|primary| primary.address)).await
    }

    /// Terminates transactions that block the pause, once the pause has lasted `terminate_after`. Only
    /// transactions that have been open for as long are terminated. Repeats until `done`. A round that has
    /// begun is always completed, so that its result is reported.
    async fn terminate_blockers(
        &self,
        checked: &Checked,
        held: &HeldClients,
        done: &CancellationToken,
    ) {
        let Some(after) = self.options.terminate_after else { return };
        let mut due = Instant::now() + after;
        loop {
            tokio::select! {
                biased;
                () = done.cancelled() => return,
                () = sleep_until(due) => {}
            }
            let blockers = held.blockers(LIMIT).await;
            if !blockers.is_empty() {
                let peer = &checked.supervise.peer;
                match peer.terminate(self.run.claim(), blockers, after, TERMINATE).await {
                    Ok(ended) => self.add_terminated(ended),
                    Err(error) => {
                        let reason = &error.to_string();
                        self.run.progress.report(&Event::NotTerminated { reason });
                    }
                }
            }
            due = Instant::now() + AGAIN;
        }
    }
}

fn lost(error: LockError) -> StepError {
    StepError::failed(chain(&error).to_string())
}
