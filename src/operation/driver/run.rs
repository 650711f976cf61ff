//! One attempt of an operation: its lock, what its steps have yielded so far, and the way to call agents.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use pgcm_postgres::terminated::Terminated;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::{
    model::{Attempt, LOCK, Operation, Primary, Stage, change::Expected},
    operation::{
        context::Context,
        driver::{
            check::Checked,
            observe::Observed,
            pipeline::{Cause, Interruptible, StepError, earlier},
        },
        held_clients::HeldClients,
        progress::Event,
    },
    rpc::{PeerError, agent::Agent, pb},
    store::lock::Lock,
};

/// Extra time for a call, so that the agent can report a failure after its own limit.
pub const CALL_GRACE: Duration = Duration::from_secs(2);

/// One attempt of an operation. Each value is stored before the effect that it describes, so that the undo finds it.
pub struct Run {
    context: Context,
    pub operation: Operation,
    pub attempt: Attempt,
    pub lock: Lock,
    /// What the last checks saw.
    pub(super) observed: Mutex<Observed>,
    /// Set when the checks have passed and the lock is taken.
    pub(super) checked: OnceLock<Checked>,
    /// The key of this attempt in the history. Set at the same time.
    pub(super) history_key: OnceLock<String>,
    /// Set by the step `pause`.
    pub(super) held: OnceLock<HeldClients>,
    pub facts: Mutex<Facts>,
}

/// What the steps add to the report.
#[derive(Debug, Default)]
pub struct Facts {
    /// A change of the primary was requested, so the primary of the checks may be gone.
    pub has_requested_change: bool,
    /// The primary that was seen after that request. Held clients follow it.
    pub new_primary: Option<Primary>,
    /// The major versions of Postgres that clients had, and were to get.
    pub versions: Option<(u32, u32)>,
    /// The durations of past failovers.
    pub expected: Option<Expected>,
    /// Sessions that were terminated because they blocked the pause or the replay on the target, and receivers of WAL.
    pub terminated: Vec<Terminated>,
    /// The databases that were held ahead of the others.
    pub held_first: Vec<String>,
    /// When commits on the new primary could end, if they could not at once.
    pub commits_at: Option<Instant>,
    /// When a standby could replace the new primary.
    pub replaceable_at: Option<Instant>,
}

impl Deref for Run {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

impl Run {
    /// An attempt that has not taken its lock yet.
    pub fn new(context: Context, operation: Operation) -> Self {
        let attempt = Attempt::new(&context.options.holder, operation.purpose, Stage::Lock.name());
        Self {
            lock: context.lock_at(LOCK, attempt.clone()),
            context,
            operation,
            attempt,
            observed: Mutex::default(),
            checked: OnceLock::new(),
            history_key: OnceLock::new(),
            held: OnceLock::new(),
            facts: Mutex::default(),
        }
    }

    /// The cluster as the checks saw it. Fails unless the steps `checks` and `lock` are done.
    pub fn checked(&self) -> Result<&Checked, StepError> {
        earlier(&self.checked)
    }

    /// The clients that wait. Fails unless the step `pause` has begun.
    pub fn held(&self) -> Result<&HeldClients, StepError> {
        earlier(&self.held)
    }

    /// What proves to an agent that this attempt holds the lock.
    pub fn claim(&self) -> pb::Attempt {
        pb::Attempt { id: self.attempt.id.clone(), fencing_token: self.lock.fencing_token() }
    }

    /// Reports `transactions` now, and names them in the report at the end.
    pub fn add_terminated(&self, transactions: Vec<Terminated>) {
        if !transactions.is_empty() {
            self.progress.report(&Event::Terminated { transactions: &transactions });
            self.facts.lock().terminated.extend(transactions);
        }
    }

    /// Fails if another attempt holds the lock. It does not take the lock.
    pub async fn require_free_lock(&self) -> Result<(), StepError> {
        self.lock.holder().await?.map_or(Ok(()), |holder| Err(StepError::locked(&holder)))
    }

    /// Reports the agents that have not answered yet.
    pub fn awaiting(&self, step: Stage, names: &[String]) {
        self.progress.report(&Event::Awaiting { step: step.name(), names });
    }

    /// Calls all `agents` at once, and reports which have not answered yet. Returns the errors.
    ///
    /// With `others_wait`, calls that are still open this long after the first error are dropped.
    pub async fn each<T, F>(
        &self,
        step: Stage,
        agents: Vec<Arc<Agent>>,
        others_wait: Option<Duration>,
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
                cutoff = cutoff.or(others_wait.map(|others_wait| Instant::now() + others_wait));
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
