//! Holds all clients at a good moment, and terminates transactions that block that, if the operator asked for it.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{Check, ReportedFinding, Stage},
    operation::{
        drain::{Drain, DrainOptions, NextAction},
        driver::{
            Table,
            check::MOMENT,
            pipeline::{StepError, StepErrorKind},
            run::Run,
        },
        held_clients::{HeldClients, PauseTry},
        progress::Event,
    },
    rpc::agent::Agent,
};

/// Limit for asking an agent which transactions block the pause. Clients wait during this time.
const BLOCKERS_LIMIT: Duration = Duration::from_secs(2);
/// Limit for a terminate request. It is longer than the agent's query takes (unless `postgres.query-timeout`
/// was raised), because the report must name what was terminated.
const TERMINATE_LIMIT: Duration = Duration::from_secs(4);
/// Interval between two searches for transactions to terminate. PgBouncers that pause later can bring new ones.
const TERMINATE_INTERVAL: Duration = Duration::from_millis(300);

/// While pgcm waits, it prepares the nodes again after this long, so that the shutdown has little to write.
const PREPARED_FOR: Duration = Duration::from_secs(15);

/// Limit for asking a proxy again whether its clients are at standbys. The moment to pause must not pass meanwhile.
const READERS_LIMIT: Duration = Duration::from_secs(1);

/// Takes those of the `spared` agents in whose readers have come to the primary since the checks.
async fn mind_readers(held: &HeldClients, spared: &mut Vec<Arc<Agent>>) {
    let answers = join_all(spared.iter().map(|it| it.peer.health(READERS_LIMIT))).await;
    for (agent, answer) in std::mem::take(spared).into_iter().zip(answers) {
        match answer {
            Ok(health) if !health.only_readers => held.add(&[agent]),
            // If a late answer counted, one long report there could cost all writers their pause.
            _ => spared.push(agent),
        }
    }
}

impl Run {
    /// How long pgcm may look for a moment to pause. Zero if one of the `agents` is too old for several tries.
    pub(super) fn drain_timeout(&self, agents: &[Arc<Agent>]) -> Duration {
        if agents.iter().all(|it| it.drains) { self.options.drain_timeout } else { Duration::ZERO }
    }

    /// The limits of the drain, as far as these `agents` and `findings` allow them.
    pub(super) fn drain_options(
        &self,
        agents: &[Arc<Agent>],
        findings: &[ReportedFinding],
    ) -> DrainOptions {
        let options = &self.options;
        let timeout = self.drain_timeout(agents);
        DrainOptions {
            timeout,
            budget: options.drain_budget,
            // With a single try too, nobody waits longer than the budget.
            pause_timeout: options
                .drain_budget
                .filter(|_| timeout.is_zero() && options.terminate_after.is_none())
                .map_or(options.pause_timeout, |it| (it / 2).min(options.pause_timeout)),
            has_short_wait_limit: findings.iter().any(|it| it.finding.check == Check::ClientLimits),
            insists: options.terminate_after.is_some(),
            disconnectable: if agents.iter().all(|it| it.drains) {
                options.disconnect_sessions.clone()
            } else {
                Vec::new()
            },
        }
    }

    /// The step `pause`: waits for a good moment, and holds all clients.
    pub(super) async fn pause(&self, table: &dyn Table) -> Result<(), StepError> {
        let (checked, options) = (self.checked()?, &self.options);
        let (spared, agents): (Vec<_>, Vec<_>) =
            checked.agents.iter().cloned().partition(|it| it.is_spared_by(self.operation));
        let held = self.held.get_or_init(|| HeldClients::new(&agents, options.pause_expiry));
        let drain_options = self.drain_options(&checked.agents, &self.findings.lock());
        let is_single = drain_options.timeout.is_zero();
        let mut drain =
            Drain::new(self, held, (&checked.primary, &checked.supervise), drain_options);
        let result = self.drain(table, held, spared, &mut drain).await;
        self.facts.lock().held_first = drain.held_first.iter().cloned().collect();
        if is_single {
            return result;
        }
        // What the checks saw is over.
        let findings = &mut self.findings.lock();
        findings.retain(|it| it.finding.check != Check::OpenTransactions || it.overridden);
        if result
            .as_ref()
            .is_err_and(|it| matches!(it.kind, StepErrorKind::Busy | StepErrorKind::Refused))
        {
            findings.push(drain.cause().into());
        }
        result
    }

    /// Tries to pause at good moments until all clients are held, or the time for that is over.
    async fn drain(
        &self,
        table: &dyn Table,
        held: &HeldClients,
        mut spared: Vec<Arc<Agent>>,
        drain: &mut Drain<'_>,
    ) -> Result<(), StepError> {
        let mut prepared_at = Instant::now();
        loop {
            let next = drain.next().await?;
            if matches!(next, NextAction::PauseTry(_)) {
                tokio::join!(self.mind_new_agents(held), mind_readers(held, &mut spared)).0?;
            }
            match next {
                NextAction::PauseTry(this) if self.try_once(table, held, drain, &this).await? => {
                    return Ok(());
                }
                // The lock shows that clients work.
                NextAction::PauseTry(_) => {
                    self.note(Stage::Prepare.name()).await.map_err(StepError::failed_with)?
                }
                NextAction::Wait => {}
                NextAction::GiveUp => {
                    let has_held = held.have_waited();
                    let kind = if has_held { StepErrorKind::Busy } else { StepErrorKind::Refused };
                    return Err(StepError::new(
                        kind,
                        "no moment came at which all clients could be held",
                    ));
                }
            }
            if prepared_at.elapsed() > PREPARED_FOR {
                let done = CancellationToken::new();
                let prepare = async { (table.prepare(self).await, done.cancel()).0 };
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

    /// An agent that has started since the checks would join the pause only later, when its transactions fail. So the
    /// attempt begins again, or takes it in unchecked if there is no time for that, and with it those that were late.
    async fn mind_new_agents(&self, held: &HeldClients) -> Result<(), StepError> {
        if self.operation.is_inevitable() {
            held.add(&self.new_agents().await?);
        } else if self.checked()?.at.elapsed() > MOMENT && self.has_new_agent().await? {
            return Err(StepError::new(
                StepErrorKind::Outdated,
                "an agent has started since the checks",
            ));
        }
        Ok(())
    }

    /// Makes one try to pause. Returns whether all clients are held.
    async fn try_once(
        &self,
        table: &dyn Table,
        held: &HeldClients,
        drain: &mut Drain<'_>,
        this: &PauseTry,
    ) -> Result<bool, StepError> {
        held.begin();
        table.before_pause(self).await?;
        self.note(Stage::Pause.name()).await.map_err(StepError::failed_with)?;
        let done = CancellationToken::new();
        let holding = async {
            let result = drain.hold_all(this, |ended| self.add_terminated(ended)).await;
            done.cancel();
            result
        };
        if this.is_repeatable {
            return holding.await;
        }
        tokio::join!(holding, self.terminate_blockers(&self.checked()?.supervise, held, &done)).0
    }

    /// Terminates transactions that block the pause, once the pause has lasted `terminate_after`. Only
    /// transactions that have been open for as long are terminated. Repeats until `done`. A round that has
    /// begun is always completed, so that its result is reported.
    async fn terminate_blockers(
        &self,
        supervise: &Agent,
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
            let blockers = held.blockers(BLOCKERS_LIMIT).await;
            if !blockers.is_empty() {
                let peer = &supervise.peer;
                match peer.terminate(self.claim(), blockers, after, TERMINATE_LIMIT).await {
                    Ok(ended) => self.add_terminated(ended),
                    Err(error) => {
                        let reason = &error.to_string();
                        self.progress.report(&Event::NotTerminated { reason });
                    }
                }
            }
            due = Instant::now() + TERMINATE_INTERVAL;
        }
    }
}
