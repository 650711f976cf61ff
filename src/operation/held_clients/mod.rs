//! Clients that wait at every PgBouncer: a value that any operation can use.

mod growing;
mod release;
mod served;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all};
use parking_lot::Mutex;
use pgcm_system::{clock, span::millis};
use tokio::time::{Instant, sleep};

use crate::{
    model::{Check, Stage},
    operation::{
        driver::pipeline::{StepError, StepErrorKind},
        driver::run::{CALL_GRACE, Run},
        progress::Event,
    },
    rpc::{
        PAUSE, Peer, PeerError,
        agent::{Agent, Tier, pausers},
        pb,
    },
};

/// After one agent fails, the others get this long to report their own errors.
const OTHER_ERRORS_WAIT: Duration = Duration::from_millis(200);

/// Databases that are held while pgcm waits for their long transactions resume this long after the last renewal.
pub const HOLD_LEASE: Duration = Duration::from_secs(4);

/// One try to pause all clients.
#[derive(Debug, Clone, Default)]
pub struct PauseTry {
    /// Whether another try may follow this one.
    pub is_repeatable: bool,
    /// How long this try waits for open transactions.
    pub timeout: Duration,
    /// The shortest wait of each [`Tier`] of PgBouncers, even if an earlier tier has used up the `timeout`.
    pub least: Duration,
    /// How much longer than `timeout` an agent may take to answer.
    pub grace: Duration,
    /// By agent: the databases that are drained before the others are held, because their transactions may need those.
    pub first: BTreeMap<String, Vec<String>>,
    /// The databases whose session pools and replication clients this try does not wait for.
    pub disconnectable: Vec<String>,
    /// No PgBouncer on a Postgres node has a client. So no other one leads through them, and all can pause at once.
    pub is_unchained: bool,
}

/// The pause of all clients. Store it before [`Self::pause`], so that the undo finds it.
#[derive(Debug)]
pub struct HeldClients {
    /// How long after the beginning of a try its pauses expire.
    pause_expiry: Duration,
    agents: growing::Growing<PausedAgent>,
    tries: Mutex<Tries>,
    /// The system identifier of the cluster that PgBouncers must follow. Empty: any.
    cluster: Mutex<String>,
}

/// The present try to pause, and those before it.
#[derive(Debug)]
struct Tries {
    /// When the present try began.
    began: Instant,
    /// When the pauses of the present try have expired. 0 between two tries.
    deadline_unix_ms: u64,
    /// The number of the present try. Agents take no more requests with a lower number.
    round: u32,
    /// For how long each try that was given up has held clients.
    given_up: Vec<Duration>,
}

/// An agent that pauses its clients.
#[derive(Debug)]
struct PausedAgent {
    agent: Arc<Agent>,
    tier: Tier,
    asked: Mutex<PauseRequests>,
}

/// What an agent was asked for. Stored before the call: a pause whose answer is lost still holds clients.
#[derive(Debug, Clone, Copy, Default)]
struct PauseRequests {
    /// When the agent was asked to pause in the present try.
    paused_at: Option<Instant>,
    /// When the agent confirmed that its clients continue for good.
    resumed_at: Option<Instant>,
    holds_databases: bool,
    /// What it has said about its clients after the resume.
    served: Option<pb::ServedResponse>,
    /// It has not answered that question. An older agent does not know it.
    is_mute: bool,
    /// See [`HeldClients::or_leave_out`].
    is_left_out: bool,
}

impl PausedAgent {
    /// Notes that this agent's clients continue. Returns the time since it was asked to hold them.
    fn note_resumed(&self) -> Duration {
        let mut asked = self.asked.lock();
        let resumed_at = *asked.resumed_at.get_or_insert_with(Instant::now);
        resumed_at.saturating_duration_since(asked.paused_at.unwrap_or(resumed_at))
    }

    /// The pause requests that this agent has got so far.
    fn asked(&self) -> PauseRequests {
        *self.asked.lock()
    }

    /// Whether this agent may still hold clients.
    fn is_holding(&self) -> bool {
        let asked = self.asked();
        (asked.paused_at.is_some() || asked.holds_databases)
            && asked.resumed_at.is_none()
            && !asked.is_left_out
    }
}

impl HeldClients {
    /// Prepares a pause at those `agents` that have a PgBouncer to pause. Nothing is paused yet.
    pub fn new(agents: &[Arc<Agent>], pause_expiry: Duration) -> Self {
        let tries =
            Tries { began: Instant::now(), deadline_unix_ms: 0, round: 1, given_up: Vec::new() };
        let held = Self {
            pause_expiry,
            agents: growing::Growing::new(),
            tries: Mutex::new(tries),
            cluster: Mutex::default(),
        };
        held.add(agents);
        held
    }

    /// Lets more `agents` take part, from the next try on.
    pub fn add(&self, agents: &[Arc<Agent>]) {
        let new = |(tier, agent)| PausedAgent { agent, tier, asked: Mutex::default() };
        self.agents.extend(pausers(agents).into_iter().map(new).collect());
    }

    /// Makes PgBouncers follow only the cluster with this `system_identifier`: one machine may have two clusters.
    pub fn expect_cluster(&self, system_identifier: &str) {
        system_identifier.clone_into(&mut self.cluster.lock());
    }

    /// The agents that pause.
    pub fn agents(&self) -> impl Iterator<Item = &Arc<Agent>> {
        self.taking_part().map(|paused| &paused.agent)
    }

    fn taking_part(&self) -> impl Iterator<Item = &PausedAgent> {
        self.agents.iter().filter(|paused| !paused.asked().is_left_out)
    }

    /// The result of a `call` to `peer`. If the primary stops in any case, an agent that is gone, is silent or cannot
    /// pause is left out instead: its failure would cost all other clients their pause. It ends its own pause.
    pub async fn or_leave_out<T: Default>(
        &self,
        run: &Run,
        peer: &Peer,
        call: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        match call.await {
            Err(
                error @ (PeerError::Unreachable { .. }
                | PeerError::TimedOut { .. }
                | PeerError::Refused { what: PAUSE, .. }),
            ) if run.operation.is_inevitable() => {
                let gone = self.agents.iter().filter(|it| it.agent.peer.name() == peer.name());
                gone.for_each(|it| it.asked.lock().is_left_out = true);
                run.add([Check::AgentHealth.warn(
                    format!("{error}; its clients may have got errors, or have waited longer"),
                    "",
                )]);
                Ok(T::default())
            }
            answer => answer,
        }
    }

    /// The names of the agents that pause on Postgres nodes.
    pub fn on_nodes(&self) -> Vec<&str> {
        let on_nodes = self.agents.iter().filter(|it| it.tier == Tier::Postgres);
        on_nodes.map(|it| it.agent.peer.name()).collect()
    }

    /// Begins a try to pause. All its pauses expire `pause_expiry` from now.
    pub fn begin(&self) {
        let mut tries = self.tries.lock();
        tries.began = Instant::now();
        // An agent's clock starts when the request arrives there.
        tries.deadline_unix_ms = clock::unix_ms() + millis(self.pause_expiry + CALL_GRACE);
    }

    /// When every pause has expired.
    pub fn deadline(&self) -> Instant {
        self.tries.lock().began + self.pause_expiry
    }

    /// When every pause has expired, as Unix time for the lock. 0 between two tries.
    pub fn deadline_unix_ms(&self) -> u64 {
        self.tries.lock().deadline_unix_ms
    }

    /// When the first agent was asked to pause in the present try.
    pub fn began_at(&self) -> Option<Instant> {
        self.agents.iter().filter_map(|paused| paused.asked().paused_at).min()
    }

    /// When the last agent confirmed that its clients continue.
    pub fn ended_at(&self) -> Option<Instant> {
        self.agents.iter().filter_map(|paused| paused.asked().resumed_at).max()
    }

    /// For how long each try that was given up has held clients.
    pub fn given_up(&self) -> Vec<Duration> {
        self.tries.lock().given_up.clone()
    }

    /// Whether any client may have been held so far.
    pub fn have_waited(&self) -> bool {
        let was_asked =
            |it: &PausedAgent| it.asked().paused_at.is_some() || it.asked().holds_databases;
        !self.given_up().is_empty() || self.agents.iter().any(was_asked)
    }

    /// Whether any agent has yet to confirm that its clients continue.
    pub fn are_waiting(&self) -> bool {
        self.taking_part().any(|paused| paused.asked().resumed_at.is_none())
    }

    /// Pauses all clients, application machines first. Call [`Self::begin`] before.
    pub async fn pause(&self, run: &Run, this: &PauseTry) -> Result<(), StepError> {
        let until = Instant::now() + this.timeout;
        if this.is_unchained {
            return self.pause_tiers(run, &[Tier::App, Tier::Postgres], this, until).await;
        }
        self.pause_tiers(run, &[Tier::App], this, until).await?;
        self.pause_tiers(run, &[Tier::Postgres], this, until).await
    }

    /// Holds the `databases` for [`HOLD_LEASE`] and this much `longer`, and does not wait for their transactions.
    pub async fn hold(
        &self,
        run: &Run,
        databases: &[String],
        longer: Duration,
    ) -> Result<(), StepError> {
        let calls = self.taking_part().map(|paused| {
            paused.asked.lock().holds_databases = true;
            let (peer, mut request) =
                (&paused.agent.peer, self.hold_request(run.claim(), databases, Duration::ZERO));
            request.expiry_ms += millis(longer);
            self.or_leave_out(run, peer, peer.hold(request, HOLD_LEASE / 2))
        });
        let errors: Vec<_> = join_all(calls).await.into_iter().filter_map(Result::err).collect();
        StepError::unless_empty(&errors)
    }

    /// The request that holds the `databases` for [`HOLD_LEASE`], after a `wait` for their transactions.
    fn hold_request(
        &self,
        attempt: pb::Attempt,
        databases: &[String],
        wait: Duration,
    ) -> pb::HoldRequest {
        pb::HoldRequest {
            attempt: Some(attempt),
            databases: databases.to_vec(),
            timeout_ms: millis(wait),
            expiry_ms: millis(wait + HOLD_LEASE),
            round: self.tries.lock().round,
        }
    }

    /// Lets all clients continue, except those of the databases `kept`. Another try may follow.
    pub async fn give_up(&self, run: &Run, kept: &[String]) -> Result<(), StepError> {
        let (round, limit) = (self.tries.lock().round, run.options.resume_timeout);
        let request = pb::ResumeRequest { attempt: Some(run.claim()), round, kept: kept.to_vec() };
        let holding = self.agents.iter().filter(|paused| paused.is_holding());
        let calls = holding.map(|paused| {
            let peer = &paused.agent.peer;
            self.or_leave_out(run, peer, peer.resume(request.clone(), limit))
        });
        let errors: Vec<_> = join_all(calls).await.into_iter().filter_map(Result::err).collect();
        StepError::unless_empty(&errors)?;
        let mut tries = self.tries.lock();
        tries.given_up.extend(self.began_at().map(|began| began.elapsed()));
        (tries.round, tries.deadline_unix_ms) = (round + 1, 0);
        self.agents.iter().for_each(|paused| paused.asked.lock().paused_at = None);
        Ok(())
    }

    /// Returns the server connections that the PgBouncers of all agents use. Agents that do not answer are left
    /// out.
    ///
    /// All agents are asked, because an application's PgBouncer may connect through one on a Postgres node. Only
    /// the latter knows the backend, and it still works for other clients.
    pub async fn blockers(&self, limit: Duration) -> Vec<pb::Backend> {
        let answers = join_all(self.agents.iter().map(|it| it.agent.peer.blockers(limit))).await;
        let found: BTreeSet<(u32, u32)> =
            answers.into_iter().flatten().flatten().map(|one| (one.pid, one.port)).collect();
        found.into_iter().map(|(pid, port)| pb::Backend { pid, port }).collect()
    }

    /// Pauses the agents of these `tiers` at once. They wait for open transactions `until` then.
    async fn pause_tiers(
        &self,
        run: &Run,
        tiers: &[Tier],
        this: &PauseTry,
        until: Instant,
    ) -> Result<(), StepError> {
        let now = Instant::now();
        let until = until.max(now + this.least);
        if until >= self.deadline() {
            return Err(StepError::failed(
                "not enough of pause-expiry is left to pause the remaining agents",
            ));
        }
        let mut calls = Vec::new();
        for paused in self.taking_part().filter(|paused| tiers.contains(&paused.tier)) {
            paused.asked.lock().paused_at.get_or_insert(now);
            let peer = &paused.agent.peer;
            calls.push((peer.name().to_owned(), async move {
                match self.pause_agent(run, peer, this, now..until).await {
                    // Such a try is so short that this says nothing about the agent.
                    Err(slow @ PeerError::TimedOut { .. }) if this.is_repeatable => Err(slow),
                    answer => self.or_leave_out(run, peer, std::future::ready(answer)).await,
                }
            }));
        }
        // Each moment counts against the budget, and the next try can report other errors.
        let others_wait = if this.is_repeatable { Duration::ZERO } else { OTHER_ERRORS_WAIT };
        let (mut answers, mut errors) = (run.call_all(Stage::Pause, calls), Vec::new());
        while errors.is_empty()
            && let Some(answer) = answers.next().await
        {
            errors.extend(answer.err());
        }
        let mut others = pin!(answers.take_until(sleep(others_wait)));
        while let Some(answer) = others.next().await {
            errors.extend(answer.err());
        }
        let is_slow =
            |error: &PeerError| this.is_repeatable && matches!(error, PeerError::TimedOut { .. });
        let busy =
            errors.iter().all(|error| matches!(error, PeerError::Busy { .. }) || is_slow(error));
        let kind = if busy { StepErrorKind::Busy } else { StepErrorKind::Failed };
        StepError::unless_empty(&errors).map_err(|error| StepError { kind, ..error })
    }

    /// Pauses the clients of one agent: first the databases that this try drains ahead, and then all. The agent may `wait`
    /// for open transactions during that time.
    async fn pause_agent(
        &self,
        run: &Run,
        peer: &Peer,
        this: &PauseTry,
        wait: Range<Instant>,
    ) -> Result<(), PeerError> {
        let round = if this.is_repeatable { self.tries.lock().round } else { 0 };
        if let Some(first) = this.first.get(peer.name()) {
            let request = self.hold_request(run.claim(), first, wait.end - wait.start);
            // An agent that cannot hold single databases may still pause.
            match peer.hold(request, wait.end - wait.start + this.grace).await {
                Err(PeerError::Busy { .. }) if round == 0 => {}
                Ok(()) | Err(PeerError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let [timeout, expiry] =
            [wait.end, self.deadline()].map(|it| it.saturating_duration_since(Instant::now()));
        let timeout = timeout.max(this.least / 2);
        let request = pb::PauseRequest {
            attempt: Some(run.claim()),
            timeout_ms: millis(timeout).max(1),
            expiry_ms: millis(expiry),
            round,
            spared: this.disconnectable.clone(),
        };
        peer.pause(request, (timeout + this.grace).min(expiry)).await?;
        run.progress.report(&Event::Paused { agent: peer.name(), took: wait.start.elapsed() });
        Ok(())
    }
}
