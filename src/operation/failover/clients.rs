//! Pauses and resumes clients.

use std::{
    future::Future,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use pgcm_system::{clock, error::chain, span::millis};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    model::cluster::Primary,
    operation::{
        agents::{Agent, Tier, pausers},
        failover::{Failover, check::Checked, migrate::Moved},
        pipeline::{Leftover, StepError, StepErrorKind},
        progress::Event,
    },
    rpc::{PeerError, pb},
    shutdown::Stop,
};

/// The shortest time that a pause waits for open transactions, even if an earlier tier used up the limit.
const LEAST_PAUSE: Duration = Duration::from_millis(250);
/// Extra time for a call, so that the agent can report a failure after its own limit.
pub(super) const CALL_GRACE: Duration = Duration::from_secs(2);
/// After one agent fails, the others get this long to report their own errors.
const PATIENCE: Duration = Duration::from_millis(200);
/// Interval between two tries of the same call.
const RETRY: Duration = Duration::from_millis(100);

/// The pause of all clients. Stored before the first agent is asked.
#[derive(Debug)]
pub(super) struct Held {
    pub began: Instant,
    /// When every pause has expired.
    pub deadline: Instant,
    pub deadline_unix_ms: u64,
    pub agents: Vec<PausedAgent>,
}

/// An agent that pauses its clients.
#[derive(Debug)]
pub(super) struct PausedAgent {
    pub agent: Arc<Agent>,
    tier: Tier,
    asked_at: OnceLock<Instant>,
    /// When the agent confirmed that its clients continue.
    resumed_at: OnceLock<Instant>,
}

impl Held {
    fn new(checked: &Checked, expiry: Duration) -> Self {
        let began = Instant::now();
        let agents = pausers(&checked.agents).into_iter().map(|(tier, agent)| PausedAgent {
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
            agents: agents.collect(),
        }
    }

    /// When the first agent was asked to pause.
    pub(super) fn began_at(&self) -> Option<Instant> {
        self.agents.iter().filter_map(|paused| paused.asked_at.get()).min().copied()
    }

    /// When the last agent confirmed that its clients continue.
    pub(super) fn ended_at(&self) -> Option<Instant> {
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
}

impl Failover {
    /// Pauses all clients, application machines first.
    ///
    /// All pauses expire `pause-expiry` after this step began.
    pub(super) async fn pause(&self, checked: &Checked) -> Result<(), StepError> {
        let held = self.held.get_or_init(|| Held::new(checked, self.options.pause_expiry));
        let noted = self.note("pause").await;
        noted.map_err(|error| StepError::failed(chain(&error).to_string()))?;
        let (switch, done) = Stop::new();
        let holding = async {
            let mut result = self.pause_tier(held, Tier::App).await;
            if result.is_ok() {
                result = self.pause_tier(held, Tier::Postgres).await;
            }
            let _ = switch.send(true);
            result
        };
        tokio::join!(holding, self.terminate_blockers(checked, held, done)).0
    }

    async fn pause_tier(&self, held: &Held, tier: Tier) -> Result<(), StepError> {
        let now = Instant::now();
        let expiry = held.deadline.saturating_duration_since(now);
        let wait_until = held.began + self.options.pause_timeout;
        let timeout = wait_until.saturating_duration_since(now).max(LEAST_PAUSE);
        if timeout >= expiry {
            return Err(StepError::failed(
                "not enough of pause-expiry is left to pause the remaining agents",
            ));
        }
        let mut agents = Vec::new();
        for paused in held.agents.iter().filter(|paused| paused.tier == tier) {
            // Stored before the call: a pause whose answer is lost still holds clients.
            paused.asked_at.get_or_init(|| now);
            agents.push(paused.agent.clone());
        }
        let limit = (timeout + CALL_GRACE).min(expiry);
        let call = |agent: Arc<Agent>, attempt| async move {
            agent.peer.pause(attempt, timeout, expiry, limit).await
        };
        let errors = self.each("pause", agents, Some(PATIENCE), call, |agent, result| {
            if result.is_ok() {
                let (agent, took) = (agent.peer.name(), now.elapsed());
                self.progress.report(&Event::Paused { agent, took });
            }
        });
        let errors = errors.await;
        if errors.is_empty() {
            return Ok(());
        }
        let busy = errors.iter().all(|error| matches!(error, PeerError::Busy { .. }));
        let kind = if busy { StepErrorKind::Busy } else { StepErrorKind::Failed };
        Err(StepError::new(kind, join(&errors)))
    }

    /// Waits until each agent's PgBouncer follows the new primary, and resumes its clients immediately. A
    /// slow proxy does not delay the clients of the others.
    pub(super) async fn follow(
        &self,
        checked: &Checked,
        held: &Held,
        new: &Primary,
    ) -> Result<(), StepError> {
        self.await_standby(checked, new).await;
        // Resume is tried once here. The next step repeats it where it failed.
        let until = Instant::now();
        let (followed, _) =
            self.follow_and_resume("follow", held, Some(new.address), until, false).await;
        if followed.is_empty() { Ok(()) } else { Err(StepError::failed(join(&followed))) }
    }

    /// Makes sure that every agent has resumed its clients.
    pub(super) async fn resume(&self, held: &Held) -> Result<(), StepError> {
        let until = Instant::now() + self.options.resume_timeout;
        let (_, resumed) = self.follow_and_resume("resume", held, None, until, false).await;
        if resumed.is_empty() { Ok(()) } else { Err(StepError::failed(join(&resumed))) }
    }

    /// Undoes the pause. If the primary may have changed, each PgBouncer first follows the new one. When the
    /// time is up, clients are resumed in any case, because the pause expires then.
    pub(super) async fn undo_pause(&self, held: &Held, moved: Option<&Moved>) -> Vec<Leftover> {
        let is_held = held.agents.iter().any(|paused| paused.resumed_at.get().is_none());
        if let Some((checked, new)) =
            self.checked.get().zip(moved.and_then(Moved::new_primary)).filter(|_| is_held)
        {
            self.await_standby(checked, new).await;
        }
        let address = moved.and_then(Moved::primary).map(|primary| primary.address);
        let until = held.deadline.max(Instant::now()) + self.options.resume_timeout;
        let (followed, resumed) = self.follow_and_resume("pause", held, address, until, true).await;
        let mut leftovers: Vec<Leftover> = followed
            .iter()
            .map(|error| {
                let remedy = "see the log of `pgcm proxy` there; its clients reach the old \
                              primary until it follows";
                Leftover::new(error.to_string(), remedy)
            })
            .collect();
        leftovers.extend(resumed.iter().map(|error| {
            let remedy = format!(
                "the pause expires by itself {:?} after it began; check with `pgcm status`",
                self.options.pause_expiry
            );
            Leftover::new(format!("clients may still be paused: {error}"), remedy)
        }));
        leftovers
    }

    /// On every agent that holds clients: waits until its PgBouncer follows `address`, if there is one, and
    /// then resumes. Returns the errors of following and the errors of resuming.
    async fn follow_and_resume(
        &self,
        step: &'static str,
        held: &Held,
        address: Option<IpAddr>,
        resume_until: Instant,
        resume_anyway: bool,
    ) -> (Vec<PeerError>, Vec<PeerError>) {
        let (limit, deadline) = (self.options.resume_timeout, held.deadline);
        let is_held = |agent: &&PausedAgent| {
            agent.asked_at.get().is_some() && agent.resumed_at.get().is_none()
        };
        let agents =
            held.agents.iter().filter(is_held).map(|paused| paused.agent.clone()).collect();
        let call = |agent: Arc<Agent>, attempt| async move {
            let mut followed = Ok(());
            if let Some(address) = address.filter(|_| agent.follows) {
                followed = follow(&agent, &attempt, address, deadline).await;
            }
            if followed.is_err() && !resume_anyway {
                return Ok((followed, None));
            }
            Ok((followed, Some(resume(&agent, &attempt, resume_until, limit).await)))
        };
        let (mut not_followed, mut not_resumed) = (Vec::new(), Vec::new());
        self.each(step, agents, None, call, |agent, result| {
            let Ok((followed, resumed)) = result else { return };
            not_followed.extend(followed.clone().err());
            match resumed {
                Some(Ok(())) => {
                    let (held, agent) = (held.resumed(agent), agent.peer.name());
                    self.progress.report(&Event::Resumed { agent, held });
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

    /// Calls all `agents` at once, and reports which have not answered yet. Returns the errors.
    ///
    /// With `patience`, calls that are still open this long after the first error are dropped.
    pub(super) async fn each<T, F>(
        &self,
        step: &'static str,
        agents: Vec<Arc<Agent>>,
        patience: Option<Duration>,
        call: impl Fn(Arc<Agent>, pb::Attempt) -> F,
        mut on: impl FnMut(&Agent, &Result<T, PeerError>),
    ) -> Vec<PeerError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, PeerError>> + Send + 'static,
    {
        let mut awaited: Vec<String> =
            agents.iter().map(|agent| agent.peer.name().to_owned()).collect();
        let (attempt, mut set) = (self.attempt(), JoinSet::new());
        for agent in agents {
            let work = call(agent.clone(), attempt.clone());
            set.spawn(async move { (agent, work.await) });
        }
        let mut errors = Vec::new();
        let mut cutoff: Option<Instant> = None;
        loop {
            self.awaiting(step, &awaited);
            let next = match cutoff {
                None => set.join_next().await,
                Some(at) => timeout_at(at, set.join_next()).await.unwrap_or(None),
            };
            let Some(joined) = next else { return errors };
            let Ok((agent, result)) = joined else { continue };
            awaited.retain(|name| name != agent.peer.name());
            on(&agent, &result);
            if let Err(error) = result {
                errors.push(error);
                cutoff = cutoff.or(patience.map(|patience| Instant::now() + patience));
            }
        }
    }
}

async fn follow(
    agent: &Agent,
    attempt: &pb::Attempt,
    address: IpAddr,
    until: Instant,
) -> Result<(), PeerError> {
    // Try once even if the time is up: it probably follows already.
    const LEAST: Duration = Duration::from_millis(100);
    loop {
        let left = until.saturating_duration_since(Instant::now()).max(LEAST);
        match agent.peer.follow(attempt.clone(), address, left, left + RETRY).await {
            Err(error) if worth_another_try(&error) && Instant::now() + RETRY < until => {
                sleep(RETRY).await;
            }
            result => return result,
        }
    }
}

async fn resume(
    agent: &Agent,
    attempt: &pb::Attempt,
    until: Instant,
    limit: Duration,
) -> Result<(), PeerError> {
    loop {
        match agent.peer.resume(attempt.clone(), limit).await {
            Err(error) if worth_another_try(&error) && Instant::now() + RETRY < until => {
                sleep(RETRY).await;
            }
            result => return result,
        }
    }
}

fn worth_another_try(error: &PeerError) -> bool {
    !matches!(error, PeerError::Stale { .. } | PeerError::Unauthenticated { .. })
}

pub(super) fn join(errors: &[PeerError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
