//! Drains clients within a budget: watches them while they work, and holds them only when that is likely to be short.

mod jobs;
mod moment;
mod sight;

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::try_join_all;
use pgcm_postgres::{observer::Session, terminated::Terminated};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    checks::transactions,
    model::{Finding, Primary},
    operation::{
        drain::{
            moment::Planner,
            sight::{Pooled, Sight},
        },
        driver::pipeline::{StepError, StepErrorKind},
        driver::run::{CALL_GRACE, Run},
        held_clients::{HOLD_LEASE, HeldClients, Try},
        progress::Event,
    },
    rpc::{PeerError, agent::Agent, convert::all, pb},
};

/// The budget of a try if the operator has set none.
const BUDGET: Duration = Duration::from_millis(500);
/// The shortest time between two looks. It is also at least twice as long as a look took.
const LOOK: Duration = Duration::from_millis(40);
/// The shortest time that a long try waits for open transactions, even if an earlier tier used up the limit.
const LEAST_PAUSE: Duration = Duration::from_millis(250);
/// Interval between two requests when milliseconds count.
const AGAIN: Duration = Duration::from_millis(3);

/// The section `failover` of the configuration explains these.
#[derive(Debug, Clone)]
pub struct Terms {
    /// Zero: one long try at once.
    pub timeout: Duration,
    pub budget: Option<Duration>,
    pub pause_timeout: Duration,
    pub pause_expiry: Duration,
    /// The last try is a long one in any case.
    pub insists: bool,
    pub spared: Vec<String>,
    /// A limit of PgBouncer leaves no time to hold jobs first. It may be one that no console shows.
    pub is_impatient: bool,
    /// Limit for each question to an agent.
    pub call_limit: Duration,
}

impl Terms {
    pub fn budget(&self) -> Duration {
        self.budget.unwrap_or(BUDGET.min(self.pause_timeout))
    }

    /// How long a try waits for transactions. The rest of its budget is for a second tier, and for the resume.
    fn wait(&self) -> Duration {
        self.budget() * 3 / 5
    }
}

/// What to do now.
pub enum Next {
    Try(Try),
    /// No try is near.
    Wait,
    GiveUp,
}

/// The search for a moment at which all clients can be held.
pub struct Drain<'a> {
    run: &'a Run,
    held: &'a HeldClients,
    primary: (&'a Primary, &'a Agent),
    terms: Terms,
    began: Instant,
    planner: Planner,
    next_look: Instant,
    /// The databases that the agents hold, and when they were last asked to.
    holding: (Vec<String>, Instant),
    /// Why the last try has failed, with the agents that it waited for.
    failure: Option<String>,
    /// All databases that were held ahead of the others.
    pub held_first: BTreeSet<String>,
}

impl<'a> Drain<'a> {
    /// `primary` comes with its supervise.
    pub fn new(
        run: &'a Run,
        held: &'a HeldClients,
        primary: (&'a Primary, &'a Agent),
        terms: Terms,
    ) -> Self {
        let (planner, now) = (Planner::new(terms.wait(), terms.pause_expiry), Instant::now());
        Self {
            run,
            held,
            primary,
            terms,
            began: now,
            planner,
            next_look: now,
            holding: (Vec::new(), now),
            failure: None,
            held_first: BTreeSet::new(),
        }
    }

    /// Watches clients until there is something to do.
    pub async fn next(&mut self) -> Result<Next, StepError> {
        let Terms { timeout, pause_timeout, insists, budget, .. } = self.terms;
        if timeout.is_zero() {
            return Ok(Next::Try(self.try_of(false)));
        }
        loop {
            self.watch().await?;
            let (now, at) = (self.began.elapsed(), self.planner.next_try());
            let helps = budget.is_none() && self.planner.could_help(pause_timeout);
            let is_late = now + pause_timeout.min(timeout / 2) >= timeout;
            match at {
                _ if (is_late && helps) || (now >= timeout && insists) => {
                    return Ok(Next::Try(self.try_of(false)));
                }
                _ if now >= timeout => return Ok(Next::GiveUp),
                Some(at) if at <= now => return Ok(Next::Try(self.try_of(true))),
                Some(at) if at < now + Duration::from_secs(1) => {
                    self.next_look = self.next_look.min(self.began + at)
                }
                _ if !is_late => return Ok(Next::Wait),
                _ => {}
            }
        }
    }

    fn try_of(&self, is_repeatable: bool) -> Try {
        let (timeout, least) = match is_repeatable {
            true => (self.terms.wait(), self.terms.budget() / 5),
            false => (self.terms.pause_timeout, LEAST_PAUSE),
        };
        let grace = match (is_repeatable, self.terms.budget) {
            (true, Some(_)) => least,
            // A machine that is always slow must get its turn.
            (true, None) => CALL_GRACE.min(self.terms.wait() * (1 + self.planner.failures)),
            (false, _) => CALL_GRACE,
        };
        Try {
            is_repeatable,
            timeout,
            least,
            grace,
            first: self.planner.first(),
            spared: self.terms.spared.clone(),
        }
    }

    /// Looks once, when that is due, and holds or resumes the databases that have only long transactions.
    pub async fn watch(&mut self) -> Result<(), StepError> {
        sleep_until(self.next_look).await;
        let asked = Instant::now();
        let mut sight = self.look().await.map_err(|error| StepError::failed(error.to_string()))?;
        if self.terms.is_impatient {
            sight.patience = Some(Duration::ZERO);
        }
        self.next_look = Instant::now() + LOOK.max(2 * asked.elapsed());
        self.planner.see(self.began.elapsed(), sight);

        let (mut wanted, (before, renewed)) = (self.planner.jobs.held(), self.holding.clone());
        let is_due = wanted != before || renewed.elapsed() > HOLD_LEASE / 4;
        if before.iter().any(|it| !wanted.contains(it)) {
            self.held.give_up(self.run, &wanted).await?;
        }
        if is_due && !wanted.is_empty() && self.held.hold(self.run, &wanted).await.is_err() {
            self.planner.jobs.let_go(self.began.elapsed());
            wanted.clear();
            self.held.give_up(self.run, &wanted).await?;
        }
        self.held_first.extend(wanted.iter().cloned());
        self.run.progress.report(&Event::Draining { sessions: &self.planner.long, held: &wanted });
        self.holding = (wanted, if is_due { Instant::now() } else { renewed });
        Ok(())
    }

    async fn look(&self) -> Result<Sight, PeerError> {
        let ((primary, supervise), limit) = (self.primary, self.terms.call_limit);
        let pooled = self.held.agents().map(|agent| async move {
            let activity = agent.peer.activity(limit).await?;
            Ok(Pooled { agent: agent.peer.name(), host: &agent.host, activity })
        });
        let (own, pooled) = tokio::try_join!(supervise.peer.activity(limit), try_join_all(pooled))?;
        Ok(Sight::new(primary, all(own.transactions), pooled, &self.terms.spared))
    }

    /// Holds all clients, and then disconnects the spared sessions, which `on_end` gets. Returns false if clients work
    /// again, and another try may follow.
    pub async fn hold_all(
        &mut self,
        this: &Try,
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
            stuck = self.look().await.ok().map(|sight| sight.open);
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = paused => result,
            never = look, if !self.terms.timeout.is_zero() => never,
        };
        let Err(error) = result else { return Ok(true) };
        let is_repeated = this.is_repeatable && error.kind == StepErrorKind::Busy;
        if is_repeated {
            self.held.give_up(self.run, &self.holding.0).await?;
        }
        let mut stuck: Vec<Session> = stuck.unwrap_or_default();
        // Clients of databases that were not held yet have gone on.
        stuck.retain(|it| sight::age(it) >= this.timeout / 2);
        self.planner.fail(self.began.elapsed(), stuck);
        self.failure = Some(error.reason.clone());
        if is_repeated { Ok(false) } else { Err(error) }
    }

    /// After a failed try, waits for an instant without a risky transaction. That may last only milliseconds, so everything
    /// else is ready before. The expiry of the pause runs already, so this takes only a small part of it.
    async fn lull(&self) {
        let until = Instant::now() + (self.terms.pause_expiry / 20).min(HOLD_LEASE / 3);
        while !self.planner.stuck.is_empty()
            && Instant::now() < until
            && self.look().await.is_ok_and(|sight| self.planner.is_risky(&sight))
        {
            sleep(AGAIN).await;
        }
    }

    /// Disconnects the spared sessions of the primary, each as soon as it is idle.
    async fn disconnect(
        &self,
        until: Instant,
        on_end: impl Fn(Vec<Terminated>),
    ) -> Result<(), StepError> {
        if self.terms.spared.is_empty() {
            return Ok(());
        }
        let failed = |error: PeerError| StepError::failed(error.to_string());
        // No other can appear, because all PgBouncers are paused.
        let mut spared = self.look().await.map_err(failed)?.spared;
        while !spared.is_empty() {
            let backends = spared.iter().map(|(backend, _)| *backend).collect();
            let request = pb::DisconnectRequest { attempt: Some(self.run.claim()), backends };
            let answer =
                self.primary.1.peer.disconnect(request, 2 * CALL_GRACE).await.map_err(failed)?;
            let mut ended: Vec<Terminated> = all(answer.terminated);
            for one in &mut ended {
                // Postgres knows only the address of PgBouncer.
                let place =
                    spared.iter().position(|(backend, _)| backend.pid == one.pid.unsigned_abs());
                one.client = place.map(|it| spared.swap_remove(it).1).unwrap_or_default();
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

    /// Why no try has succeeded, and what to do.
    pub fn cause(&self) -> Finding {
        let Planner { long, stuck, .. } = &self.planner;
        transactions::undrained(long, stuck, self.failure.as_deref(), self.terms.timeout)
    }
}
