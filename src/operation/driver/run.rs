//! One attempt of an operation: its lock, what its steps have yielded so far, and the way to call agents.

use std::{ops::Deref, sync::OnceLock, task::Poll, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::terminated::Terminated;
use tokio::time::Instant;

use futures_util::{
    FutureExt, StreamExt,
    stream::{BoxStream, FuturesUnordered},
};

use crate::{
    model::{Attempt, LOCK, Operation, Primary, Stage, change::Expected, prediction::Prediction},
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
    rpc::{Peer, agent::supervises},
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
    /// The cluster as the checks saw it. Set when they have passed and the lock is taken.
    pub(super) checked: OnceLock<Checked>,
    /// The key of this attempt in the history. Set when the checks have passed and the lock is taken.
    pub(super) history_key: OnceLock<String>,
    /// The agents at which clients are held. Set by the step `pause`.
    pub(super) held: OnceLock<HeldClients>,
    pub facts: Mutex<Facts>,
}

/// What the steps add to the report.
#[derive(Debug, Default)]
pub struct Facts {
    /// A change of the primary was requested, so the primary of the checks may be gone.
    pub has_requested_change: bool,
    /// An answer to the checks was late, so agents now get twice the time.
    pub is_slow: bool,
    /// The primary that was seen after the change was requested. Held clients follow it.
    pub new_primary: Option<Primary>,
    /// The major versions of Postgres that clients had, and were to get.
    pub versions: Option<(u32, u32)>,
    /// The durations of past failovers.
    pub expected: Option<Expected>,
    pub prediction: Option<Prediction>,
    /// How many pages the target has read into its buffers. `None` if that was not possible.
    pub warmed_pages: Option<u64>,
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

    /// Runs all `calls` at once, each for the agent with that name, and yields their answers as they come. It reports which
    /// agents have not answered yet. Dropping the stream ends the calls that are still open.
    pub fn call_all<'a, T: Send + 'a>(
        &'a self,
        step: Stage,
        calls: impl IntoIterator<Item = (String, impl Future<Output = T> + Send + 'a)>,
    ) -> BoxStream<'a, T> {
        let (mut awaited, calls): (Vec<String>, FuturesUnordered<_>) =
            calls.into_iter().map(|(name, call)| (name.clone(), call.map(|it| (name, it)))).unzip();
        self.awaiting(step, &awaited);
        Box::pin(calls.map(move |(name, answer)| {
            awaited.retain(|it| *it != name);
            self.awaiting(step, &awaited);
            answer
        }))
    }

    /// Makes the same `call` to all supervises at once, and returns the first success, or else all errors. If `decisive` names
    /// an agent, only its success counts.
    pub async fn first_success<T: Send, F: Future<Output = Result<T, PeerError>> + Send>(
        &self,
        step: Stage,
        checked: &Checked,
        decisive: Option<&str>,
        call: impl Fn(Peer) -> F,
    ) -> Result<T, Vec<PeerError>> {
        let mut calls = Vec::new();
        for Agent { peer, .. } in supervises(&checked.agents).map(AsRef::as_ref) {
            let counts = decisive.is_none_or(|name| name == peer.name());
            calls.push((peer.name().to_owned(), call(peer.clone()).map(move |it| (counts, it))));
        }
        let (mut answers, mut errors) = (self.call_all(step, calls), Vec::new());
        while let Some(answer) = answers.next().await {
            match answer {
                (true, Ok(value)) => return Ok(value),
                (_, other) => errors.extend(other.err()),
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
