//! Clients that wait at every PgBouncer: a value that any operation can use.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::join_all;
use pgcm_system::{clock, span::millis};
use tokio::time::{Instant, sleep};

use crate::{
    model::Stage,
    operation::{
        pipeline::{Leftover, StepError, StepErrorKind},
        progress::Event,
        run::{CALL_GRACE, Run},
    },
    rpc::{
        PeerError,
        agent::{Agent, Tier, pausers},
        pb,
    },
};

/// The shortest time that a pause waits for open transactions, even if an earlier tier used up the limit.
const LEAST_PAUSE: Duration = Duration::from_millis(250);
/// After one agent fails, the others get this long to report their own errors.
const PATIENCE: Duration = Duration::from_millis(200);
/// Interval between two tries of the same call.
const RETRY: Duration = Duration::from_millis(100);

/// The section `failover` of the configuration explains these.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub pause_timeout: Duration,
    pub pause_expiry: Duration,
    pub resume_timeout: Duration,
}

/// The pause of all clients. Store it before [`Self::pause`], so that the undo finds it.
#[derive(Debug)]
pub struct HeldClients {
    pub began: Instant,
    /// When every pause has expired.
    pub deadline: Instant,
    pub deadline_unix_ms: u64,
    limits: Limits,
    agents: Vec<PausedAgent>,
}

/// An agent that pauses its clients.
#[derive(Debug)]
struct PausedAgent {
    agent: Arc<Agent>,
    tier: Tier,
    asked_at: OnceLock<Instant>,
    /// When the agent confirmed that its clients continue.
    resumed_at: OnceLock<Instant>,
}

impl HeldClients {
    /// The clients of those `agents` that pause. All pauses expire `pause_expiry` from now.
    pub fn new(agents: &[Arc<Agent>], limits: Limits) -> Self {
        let (began, expiry) = (Instant::now(), limits.pause_expiry);
        let agents = pausers(agents).into_iter().map(|(tier, agent)| PausedAgent {
            agent,
            tier,
            asked_at: OnceLock::new(),
            resumed_at: OnceLock::new(),
        });
        Self {
            began,
            deadline: began + expiry,
            // An agent's clock starts when the request arrives there.
            deadline_unix_ms: clock::unix_ms() + millis(expiry + CALL_GRACE),
            limits,
            agents: agents.collect(),
        }
    }

    /// When the first agent was asked to pause.
    pub fn began_at(&self) -> Option<Instant> {
        self.agents.iter().filter_map(|paused| paused.asked_at.get()).min().copied()
    }

    /// When the last agent confirmed that its clients continue.
    pub fn ended_at(&self) -> Option<Instant> {
        self.agents.iter().filter_map(|paused| paused.resumed_at.get()).max().copied()
    }

    /// Notes that the clients of `agent` continue. Returns the time since it was asked to hold them.
    fn resumed(&self, agent: &Agent) -> Duration {
        let is_it = |paused: &&PausedAgent| paused.agent.peer.name() == agent.peer.name();
        let mut held = Duration::ZERO;
        for paused in self.agents.iter().filter(is_it) {
            let resumed_at = *paused.resumed_at.get_or_init(Instant::now);
            let asked_at = *paused.asked_at.get().unwrap_or(&resumed_at);
            held = resumed_at.saturating_duration_since(asked_at);
        }
        held
    }

    /// Whether any agent has yet to confirm that its clients continue.
    pub fn are_waiting(&self) -> bool {
        self.agents.iter().any(|paused| paused.resumed_at.get().is_none())
    }

    /// Pauses all clients, application machines first.
    pub async fn pause(&self, run: &Run) -> Result<(), StepError> {
        self.pause_tier(run, Tier::App).await?;
        self.pause_tier(run, Tier::Postgres).await
    }

    /// Waits until each agent's PgBouncer follows `address`, and resumes its clients immediately. A slow proxy does not
    /// delay the clients of the others. Resume is tried once; [`Self::resume`] repeats it where it failed.
    pub async fn follow(&self, run: &Run, address: IpAddr) -> Result<(), StepError> {
        let (followed, _) =
            self.follow_and_resume(run, Stage::Follow, Some(address), Instant::now(), false).await;
        StepError::unless_empty(&followed)
    }

    /// Makes sure that every agent has resumed its clients.
    pub async fn resume(&self, run: &Run) -> Result<(), StepError> {
        let until = Instant::now() + self.limits.resume_timeout;
        StepError::unless_empty(
            &self.follow_and_resume(run, Stage::Resume, None, until, false).await.1,
        )
    }

    /// Undoes the pause. Each PgBouncer first follows `address`, if there is one. When the time is up, clients are resumed
    /// in any case, because the pause expires then.
    pub async fn undo(&self, run: &Run, address: Option<IpAddr>) -> Vec<Leftover> {
        let Limits { resume_timeout, pause_expiry, .. } = self.limits;
        let until = self.deadline.max(Instant::now()) + resume_timeout;
        let (followed, resumed) =
            self.follow_and_resume(run, Stage::Pause, address, until, true).await;
        let remedy =
            "see the log of `pgcm proxy` there; its clients reach the old primary until it follows";
        let followed = followed.iter().map(|error| Leftover::new(error.to_string(), remedy));
        let remedy = format!(
            "the pause expires by itself {pause_expiry:?} after it began; check with `pgcm status`"
        );
        let resumed = resumed
            .iter()
            .map(|error| Leftover::new(format!("clients may still be paused: {error}"), &remedy));
        followed.chain(resumed).collect()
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

    async fn pause_tier(&self, run: &Run, tier: Tier) -> Result<(), StepError> {
        let now = Instant::now();
        let expiry = self.deadline.saturating_duration_since(now);
        let wait_until = self.began + self.limits.pause_timeout;
        let timeout = wait_until.saturating_duration_since(now).max(LEAST_PAUSE);
        if timeout >= expiry {
            return Err(StepError::failed(
                "not enough of pause-expiry is left to pause the remaining agents",
            ));
        }
        let mut agents = Vec::new();
        for paused in self.agents.iter().filter(|paused| paused.tier == tier) {
            // Stored before the call: a pause whose answer is lost still holds clients.
            paused.asked_at.get_or_init(|| now);
            agents.push(paused.agent.clone());
        }
        let limit = (timeout + CALL_GRACE).min(expiry);
        let call = |agent: Arc<Agent>, attempt| async move {
            agent.peer.pause(attempt, timeout, expiry, limit).await
        };
        let errors = run.each(Stage::Pause, agents, Some(PATIENCE), call, |agent, result| {
            if result.is_ok() {
                let (agent, took) = (agent.peer.name(), now.elapsed());
                run.progress.report(&Event::Paused { agent, took });
            }
        });
        let errors = errors.await;

        let busy = errors.iter().all(|error| matches!(error, PeerError::Busy { .. }));
        let kind = if busy { StepErrorKind::Busy } else { StepErrorKind::Failed };
        StepError::unless_empty(&errors).map_err(|error| StepError { kind, ..error })
    }

    /// On every agent that holds clients: waits until its PgBouncer follows `address`, if there is one, and
    /// then resumes. Returns the errors of following and the errors of resuming.
    async fn follow_and_resume(
        &self,
        run: &Run,
        step: Stage,
        address: Option<IpAddr>,
        resume_until: Instant,
        resume_anyway: bool,
    ) -> (Vec<PeerError>, Vec<PeerError>) {
        let (limit, deadline) = (self.limits.resume_timeout, self.deadline);
        let is_held = |agent: &&PausedAgent| {
            agent.asked_at.get().is_some() && agent.resumed_at.get().is_none()
        };
        let agents =
            self.agents.iter().filter(is_held).map(|paused| paused.agent.clone()).collect();
        let call = |agent: Arc<Agent>, attempt: pb::Attempt| async move {
            let mut followed = Ok(());
            if let Some(address) = address.filter(|_| agent.follows) {
                let follow = || {
                    // Try once even if the time is up: it probably follows already.
                    let left = deadline.saturating_duration_since(Instant::now()).max(RETRY);
                    agent.peer.follow(attempt.clone(), address, left, left + RETRY)
                };
                followed = insist(deadline, follow).await;
            }
            if followed.is_err() && !resume_anyway {
                return Ok((followed, None));
            }
            Ok((
                followed,
                Some(insist(resume_until, || agent.peer.resume(attempt.clone(), limit)).await),
            ))
        };
        let (mut not_followed, mut not_resumed) = (Vec::new(), Vec::new());
        run.each(step, agents, None, call, |agent, result| {
            let Ok((followed, resumed)) = result else { return };
            not_followed.extend(followed.clone().err());
            match resumed {
                Some(Ok(())) => {
                    let (held, agent) = (self.resumed(agent), agent.peer.name());
                    run.progress.report(&Event::Resumed { agent, held });
                }
                // This includes a stale token: the agent knows a newer attempt, but that one may not have
                // taken over the pause yet.
                Some(Err(error)) => not_resumed.push(error.clone()),
                None => {}
            }
        })
        .await;
        (not_followed, not_resumed)
    }
}

/// Repeats `call` until it succeeds, or another try cannot help, or `until`.
async fn insist<F: Future<Output = Result<(), PeerError>>>(
    until: Instant,
    call: impl Fn() -> F,
) -> Result<(), PeerError> {
    loop {
        match call().await {
            Err(error @ (PeerError::Stale { .. } | PeerError::Unauthenticated { .. })) => {
                return Err(error);
            }
            Err(_) if Instant::now() + RETRY < until => sleep(RETRY).await,
            result => return result,
        }
    }
}
