//! Drains clients within a budget: watches them while they work, and holds them only when that is likely to be short.

mod activity;
mod jobs;
mod moment;

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::try_join_all;
use pgcm_postgres::{observer::Session, terminated::Terminated};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    checks::transactions,
    model::{Finding, Primary},
    operation::{
        drain::{activity::ClientActivity, moment::Planner},
        driver::pipeline::{StepError, StepErrorKind},
        driver::run::{CALL_GRACE, Run},
        held_clients::{HOLD_LEASE, HeldClients, PauseTry},
        progress::Event,
    },
    rpc::{PeerError, agent::Agent, convert::all, pb},
};

/// How long one try to pause may hold clients, if the operator has set no budget.
const BUDGET: Duration = Duration::from_millis(500);
/// The shortest time between two polls of client activity. The wait is also at least twice as long as a poll took.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Interval between two requests when milliseconds count.
const AGAIN: Duration = Duration::from_millis(3);

/// The limits of the search for a moment to pause. The section `failover` of the configuration explains them.
#[derive(Debug, Clone)]
pub struct DrainOptions {
    /// How long the search may take. Zero: one long try to pause, at once.
    pub timeout: Duration,
    pub budget: Option<Duration>,
    pub pause_timeout: Duration,
    /// Whether the search ends with a long try to pause even if that is unlikely to succeed.
    pub insists: bool,
    pub disconnectable: Vec<String>,
    /// Whether a limit of PgBouncer, perhaps one that no console shows, leaves no time to hold single databases first.
    pub has_short_wait_limit: bool,
}

impl DrainOptions {
    /// How long one try to pause may hold clients.
    pub fn budget(&self) -> Duration {
        self.budget.unwrap_or(BUDGET.min(self.pause_timeout))
    }

    /// How long a short try waits for transactions. The rest of its budget is for a second tier, and for the resume.
    fn wait(&self) -> Duration {
        self.budget() * 3 / 5
    }

    /// The same after a try has failed. If a mere `poll` of all agents takes long, each short try would hold clients in vain.
    fn wait_after_failure(&self, poll: Duration) -> Duration {
        let needed = if self.budget.is_none() { 4 * poll } else { Duration::ZERO };
        self.wait().max(needed.min(self.pause_timeout / 2))
    }
}

/// What the drain does next: try to pause, keep watching clients, or give up.
pub enum NextAction {
    PauseTry(PauseTry),
    /// No try to pause is due soon.
    Wait,
    GiveUp,
}

/// The search for a moment at which all clients can be held.
pub struct Drain<'a> {
    run: &'a Run,
    held: &'a HeldClients,
    primary: (&'a Primary, &'a Agent),
    options: DrainOptions,
    began: Instant,
    planner: Planner,
    next_look: Instant,
    look_took: Duration,
    /// The databases that the agents hold, and when they were last asked to.
    holding: (Vec<String>, Instant),
    /// Why the last try to pause has failed, with the agents that it waited for.
    failure: Option<String>,
    /// All databases that were held ahead of the others.
    pub held_first: BTreeSet<String>,
}

impl<'a> Drain<'a> {
    /// Begins the search. `primary` comes with its supervise.
    pub fn new(
        run: &'a Run,
        held: &'a HeldClients,
        primary: (&'a Primary, &'a Agent),
        options: DrainOptions,
    ) -> Self {
        let (planner, now) =
            (Planner::new(options.wait(), run.options.pause_expiry), Instant::now());
        Self {
            run,
            held,
            primary,
            options,
            began: now,
            planner,
            next_look: now,
            look_took: Duration::ZERO,
            holding: (Vec::new(), now),
            failure: None,
            held_first: BTreeSet::new(),
        }
    }

    /// Watches clients until a try to pause is due, none is near, or the time is over.
    pub async fn next(&mut self) -> Result<NextAction, StepError> {
        let DrainOptions { timeout, pause_timeout, insists, budget, .. } = self.options;
        if timeout.is_zero() {
            return Ok(NextAction::PauseTry(self.try_of(false)));
        }
        loop {
            self.watch().await?;
            let (now, at) = (self.began.elapsed(), self.planner.next_try());
            let helps = budget.is_none() && self.planner.could_help(pause_timeout);
            let is_late = now + pause_timeout.min(timeout / 2) >= timeout;
            match at {
                _ if (is_late && helps) || (now >= timeout && insists) => {
                    return Ok(NextAction::PauseTry(self.try_of(false)));
                }
                _ if now >= timeout => return Ok(NextAction::GiveUp),
                Some(at) if at <= now => return Ok(NextAction::PauseTry(self.try_of(true))),
                Some(at) if at < now + Duration::from_secs(1) => {
                    self.next_look = self.next_look.min(self.began + at)
                }
                _ if !is_late => return Ok(NextAction::Wait),
                _ => {}
            }
        }
    }

    fn try_of(&self, is_repeatable: bool) -> PauseTry {
        let mut this = self.planner.pause_try(&self.options, &self.held.on_nodes(), is_repeatable);
        if is_repeatable && self.failure.is_some() {
            this.timeout = self.options.wait_after_failure(self.look_took);
        }
        this
    }

    /// Polls client activity when that is due, and holds or resumes the databases that have only long transactions.
    pub async fn watch(&mut self) -> Result<(), StepError> {
        sleep_until(self.next_look).await;
        let asked = Instant::now();
        let mut clients =
            self.look().await.map_err(|error| StepError::failed(error.to_string()))?;
        if self.options.has_short_wait_limit {
            clients.wait_limit = Some(Duration::ZERO);
        }
        self.look_took = asked.elapsed();
        self.next_look = Instant::now() + POLL_INTERVAL.max(2 * self.look_took);
        self.planner.see(self.began.elapsed(), clients);

        let (mut wanted, (before, renewed)) = (self.planner.jobs.held(), self.holding.clone());
        let is_due = wanted != before || renewed.elapsed() > HOLD_LEASE / 4;
        if before.iter().any(|it| !wanted.contains(it)) {
            self.held.give_up(self.run, &wanted).await?;
        }
        // The hold must outlast a try, which takes longer with slow agents.
        let longer = self.options.wait_after_failure(self.look_took) - self.options.wait()
            + 2 * self.look_took;
        if is_due && !wanted.is_empty() && self.held.hold(self.run, &wanted, longer).await.is_err()
        {
            self.planner.jobs.let_go(self.began.elapsed());
            wanted.clear();
            self.held.give_up(self.run, &wanted).await?;
        }
        self.held_first.extend(wanted.iter().cloned());
        self.run.progress.report(&Event::Draining { sessions: &self.planner.long, held: &wanted });
        self.holding = (wanted, if is_due { Instant::now() } else { renewed });
        Ok(())
    }

    /// Asks the primary and all PgBouncers what their clients are doing.
    async fn look(&self) -> Result<ClientActivity, PeerError> {
        let ((primary, supervise), limit) = (self.primary, self.run.options.health_check_timeout);
        let pooled = self.held.agents().map(|agent| async move {
            let activity =
                self.held.or_leave_out(self.run, &agent.peer, agent.peer.activity(limit)).await?;
            Ok((&**agent, activity))
        });
        let (own, pooled) = tokio::try_join!(supervise.peer.activity(limit), try_join_all(pooled))?;
        Ok(ClientActivity::new(
            primary,
            all(own.transactions),
            pooled,
            &self.options.disconnectable,
        ))
    }

    /// Holds all clients, and then disconnects the disconnectable sessions, which `on_end` gets. Returns false if clients work
    /// again, and another try may follow.
    pub async fn hold_all(
        &mut self,
        this: &PauseTry,
        on_end: impl Fn(Vec<Terminated>),
    ) -> Result<bool, StepError> {
        if this.is_repeatable {
            self.lull().await;
        }
        let until = Instant::now() + this.timeout;
        let mut stuck = None;
        let paused = async {
            self.held.pause(self.run, this).await?;
            self.disconnect(until.max(Instant::now() + this.least), on_end).await
        };
        // Afterwards these transactions are gone, and by now the ordinary ones are.
        let look = async {
            sleep(this.timeout * 2 / 3).await;
            stuck = self.look().await.ok().map(|clients| clients.open);
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = paused => result,
            never = look, if !self.options.timeout.is_zero() => never,
        };
        let Err(error) = result else { return Ok(true) };
        let is_repeated = this.is_repeatable && error.kind == StepErrorKind::Busy;
        if is_repeated {
            self.held.give_up(self.run, &self.holding.0).await?;
        }
        let mut stuck: Vec<Session> = stuck.unwrap_or_default();
        // Clients of databases that were not held yet have gone on.
        stuck.retain(|it| activity::age(it) >= this.timeout / 2);
        self.planner.fail(self.began.elapsed(), stuck);
        self.failure = Some(error.reason.clone());
        if is_repeated { Ok(false) } else { Err(error) }
    }

    /// After a failed try to pause, waits for an instant without a transaction like its blockers. That may last only
    /// milliseconds, so all else is ready before. The pause's expiry already runs, so this takes little of it.
    async fn lull(&self) {
        let until = Instant::now() + (self.run.options.pause_expiry / 20).min(HOLD_LEASE / 3);
        while !self.planner.stuck.is_empty()
            && Instant::now() < until
            && self.look().await.is_ok_and(|clients| self.planner.is_risky(&clients))
        {
            sleep(AGAIN).await;
        }
    }

    /// Disconnects the disconnectable sessions of the primary, each as soon as it is idle.
    async fn disconnect(
        &self,
        until: Instant,
        on_end: impl Fn(Vec<Terminated>),
    ) -> Result<(), StepError> {
        if self.options.disconnectable.is_empty() {
            return Ok(());
        }
        let failed = |error: PeerError| StepError::failed(error.to_string());
        // No other can appear, because all PgBouncers are paused.
        let mut disconnectable = self.look().await.map_err(failed)?.disconnectable;
        while !disconnectable.is_empty() {
            let backends = disconnectable.iter().map(|(backend, _)| *backend).collect();
            let request = pb::DisconnectRequest { attempt: Some(self.run.claim()), backends };
            let answer =
                self.primary.1.peer.disconnect(request, 2 * CALL_GRACE).await.map_err(failed)?;
            let mut ended: Vec<Terminated> = all(answer.terminated);
            for one in &mut ended {
                // Postgres knows only the address of PgBouncer.
                let place = disconnectable
                    .iter()
                    .position(|(backend, _)| backend.pid == one.pid.unsigned_abs());
                one.client = place.map(|it| disconnectable.swap_remove(it).1).unwrap_or_default();
            }
            on_end(ended);
            match answer.remaining {
                0 => break,
                _ if Instant::now() < until => sleep(AGAIN).await,
                busy => {
                    return Err(StepError::new(
                        StepErrorKind::Busy,
                        format!("{busy} of the sessions to disconnect were never idle"),
                    ));
                }
            }
        }
        Ok(())
    }

    /// The finding that says why no try to pause has succeeded, and what to do.
    pub fn cause(&self) -> Finding {
        let Planner { long, stuck, .. } = &self.planner;
        transactions::undrained(long, stuck, self.failure.as_deref(), self.options.timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_agents_get_longer_tries_unless_the_operator_has_set_a_budget() {
        for (budget, expected_ms) in [(None, [300, 1600, 2500]), (Some(BUDGET), [300; 3])] {
            let options = DrainOptions {
                timeout: Duration::from_secs(120),
                budget,
                pause_timeout: Duration::from_secs(5),
                insists: false,
                disconnectable: Vec::new(),
                has_short_wait_limit: false,
            };
            let wait = |ms| options.wait_after_failure(Duration::from_millis(ms)).as_millis();
            assert_eq!([5, 400, 3000].map(wait), expected_ms);
        }
    }
}
