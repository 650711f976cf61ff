//! What the steps of every operation share: the lock, the way to call agents, and the end after a signal.

use std::{sync::Arc, task::Poll, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{Attempt, Stage},
    operation::{
        pipeline::{Cause, Interruptible},
        progress::{Event, Progress},
    },
    rpc::{PeerError, agent::Agent, pb},
    store::lock::Lock,
};

/// Extra time for a call, so that the agent can report a failure after its own limit.
pub const CALL_GRACE: Duration = Duration::from_secs(2);

/// One attempt of an operation.
pub struct Run {
    pub attempt: Attempt,
    pub lock: Lock,
    pub progress: Arc<dyn Progress>,
    pub stop: CancellationToken,
}

impl Run {
    /// The attempt for which agents are called.
    pub fn claim(&self) -> pb::Attempt {
        pb::Attempt { id: self.attempt.id.clone(), fencing_token: self.lock.fencing_token() }
    }

    /// Reports the agents that have not answered yet.
    pub fn awaiting(&self, step: Stage, names: &[String]) {
        self.progress.report(&Event::Awaiting { step: step.name(), names });
    }

    /// Calls all `agents` at once, and reports which have not answered yet. Returns the errors.
    ///
    /// With `patience`, calls that are still open this long after the first error are dropped.
    pub async fn each<T, F>(
        &self,
        step: Stage,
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
        let (attempt, mut set) = (self.claim(), JoinSet::new());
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

    /// Asks all `agents` at once, and returns the first success. If `decisive` is given, only that
    /// agent's success counts.
    pub async fn first<T, F>(
        &self,
        step: Stage,
        agents: Vec<Arc<Agent>>,
        decisive: Option<&str>,
        call: impl Fn(Arc<Agent>, pb::Attempt) -> F,
    ) -> Result<T, Vec<PeerError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, PeerError>> + Send + 'static,
    {
        let names: Vec<String> = agents.iter().map(|agent| agent.peer.name().to_owned()).collect();
        self.awaiting(step, &names);
        let (attempt, mut set) = (self.claim(), JoinSet::new());
        for agent in agents {
            let counts = decisive.is_none_or(|name| name == agent.peer.name());
            let work = call(agent, attempt.clone());
            set.spawn(async move { (counts, work.await) });
        }
        let mut errors = Vec::new();
        while let Some(joined) = set.join_next().await {
            match joined {
                Ok((true, Ok(value))) => return Ok(value),
                Ok((_, Err(error))) => errors.push(error),
                Ok((false, Ok(_))) | Err(_) => {}
            }
        }
        Err(errors)
    }
}

impl Interruptible for Run {
    async fn interrupted(&self) -> (Cause, String) {
        let lost = || {
            let lease = self.lock.lease();
            (Cause::LockLost, format!("the failover lock was lost (its lease is {lease:?})"))
        };
        let (stop, mut watch) = (self.stop.clone(), self.lock.lost());
        // A frozen process may receive an answer before the renewal notices that the lease has expired. So
        // the clock is checked each time the action could continue.
        let overslept = std::future::poll_fn(|_| match self.lock.is_lost() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        });
        tokio::select! {
            biased;
            () = overslept => lost(),
            _ = watch.wait_for(|&lost| lost) => lost(),
            () = stop.cancelled() => (Cause::Signal, "it was asked to stop".to_owned()),
        }
    }
}
