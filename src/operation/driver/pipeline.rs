//! Runs steps in order, each under a limit. If one stops, all steps that were begun are undone, newest first.
//!
//! This module does not know what the steps do. A signal ends an `act`, never an `undo`. An interrupted
//! action may still have taken effect. So an undo must be idempotent, and change only what this run owns.

use std::{
    convert::Infallible, fmt::Display, future::pending, pin::Pin, sync::OnceLock, time::Duration,
};

use pgcm_system::{error::chain, span::millis};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use crate::{
    exit::Exit,
    model::{Attempt, finding::joined},
    operation::progress::{Event, Progress},
    store::{StoreError, lock::LockError},
};

type Work<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// One step of an operation, with its undo. Its futures wait their turn, so they can read what earlier steps stored.
pub struct Step<'a> {
    pub name: &'static str,
    act: Work<'a, Result<(), StepError>>,
    /// Returns the time limit of the action. It is called when the step begins.
    limit: Box<dyn Fn() -> Duration + Send + 'a>,
    /// The error kind if the action does not end within the limit.
    on_timeout: StepErrorKind,
    undo: Option<Undo<'a>>,
}

/// How a begun step is undone, and within which time.
struct Undo<'a> {
    act: Work<'a, Vec<Leftover>>,
    limit: Duration,
}

impl<'a> Step<'a> {
    /// A step without an undo, which fails if `act` takes longer than `limit`.
    pub fn new(
        name: &'static str,
        limit: Duration,
        act: impl Future<Output = Result<(), StepError>> + Send + 'a,
    ) -> Self {
        let (act, limit) = (Box::pin(act), Box::new(move || limit));
        Self { name, act, limit, on_timeout: StepErrorKind::Failed, undo: None }
    }

    /// Replaces the limit by one that is known only when the step begins.
    pub fn limited_by(self, limit: impl Fn() -> Duration + Send + 'a) -> Self {
        Self { limit: Box::new(limit), ..self }
    }

    /// Makes a timeout an error of this `kind`.
    pub fn on_timeout(self, kind: StepErrorKind) -> Self {
        Self { on_timeout: kind, ..self }
    }

    /// Sets the undo, which must be idempotent. It returns what it could not put back.
    pub fn undo(
        self,
        limit: Duration,
        act: impl Future<Output = Vec<Leftover>> + Send + 'a,
    ) -> Self {
        Self { undo: Some(Undo { act: Box::pin(act), limit }), ..self }
    }

    /// Makes `first` run at the start of this step's undo, within the undo's existing time limit.
    pub fn before_undo(self, first: impl Future<Output = Vec<Leftover>> + Send + 'a) -> Self {
        let undo = self.undo.map(|Undo { act, limit }| Undo {
            act: Box::pin(async { [first.await, act.await].concat() }),
            limit,
        });
        Self { undo, ..self }
    }

    /// Runs `other` next to the action. The action does not wait for it.
    pub fn alongside(self, other: impl Future<Output = ()> + Send + 'a) -> Self {
        let act = Box::pin(async move {
            tokio::select! {
                biased;
                result = self.act => result,
                never = async { other.await; pending::<Infallible>().await } => match never {},
            }
        });
        Self { act, ..self }
    }
}

/// Returns what an earlier step has stored in `cell`.
///
/// # Errors
/// If the table lacks that step.
pub fn earlier<T>(cell: &OnceLock<T>) -> Result<&T, StepError> {
    cell.get()
        .ok_or_else(|| StepError::failed("an earlier step has not yielded what this one needs"))
}

/// Why a step failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepError {
    pub kind: StepErrorKind,
    pub reason: String,
}

/// What kind of cause has stopped a step. It decides the exit code, and whether another attempt follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepErrorKind {
    /// An external service did not answer. Nothing was changed.
    Unanswered,
    /// The checks failed. Nothing was changed.
    Refused,
    /// Another process holds the lock. Nothing was changed.
    Locked,
    /// Clients' transactions were open for longer than the pause may wait. A later try may succeed.
    Busy,
    /// What the checks saw is no longer true. Another attempt may begin at once.
    Outdated,
    /// Any other cause of a stop.
    Failed,
}

impl StepErrorKind {
    /// The exit code of an operation that has stopped for this reason, and has left nothing behind.
    pub fn exit(self) -> Exit {
        match self {
            Self::Unanswered => Exit::Unreachable,
            Self::Refused => Exit::Refused,
            Self::Locked => Exit::Locked,
            Self::Busy | Self::Outdated | Self::Failed => Exit::PutBack,
        }
    }
}

impl From<StoreError> for StepError {
    fn from(error: StoreError) -> Self {
        Self::unanswered(error)
    }
}

impl From<LockError> for StepError {
    fn from(error: LockError) -> Self {
        Self::unanswered(error)
    }
}

impl StepError {
    /// The error for a lock that `holder` has.
    pub fn locked(holder: &Attempt) -> Self {
        let Attempt { holder, purpose, started_at, step, .. } = holder;
        let words = format!(
            "{holder} holds the lock for `{purpose}` since {started_at}, now at step `{step}`"
        );
        Self::new(StepErrorKind::Locked, words)
    }

    pub fn new(kind: StepErrorKind, reason: impl Into<String>) -> Self {
        Self { kind, reason: reason.into() }
    }

    /// The error of a step for which an external service did not answer.
    pub fn unanswered(error: impl std::error::Error) -> Self {
        Self::new(StepErrorKind::Unanswered, chain(&error).to_string())
    }

    /// The error of a step that has failed with `error`. The reason includes its causes.
    pub fn failed_with(error: impl std::error::Error) -> Self {
        Self::failed(chain(&error).to_string())
    }

    /// Fails if there are `errors`.
    pub fn unless_empty(errors: &[impl Display]) -> Result<(), Self> {
        joined(errors).map(Self::failed).map_or(Ok(()), Err)
    }

    pub fn failed(reason: impl Into<String>) -> Self {
        Self::new(StepErrorKind::Failed, reason)
    }
}

/// Something that an undo could not put back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Leftover {
    pub what: String,
    /// The command that removes the leftover, or when it ends by itself.
    pub remedy: String,
}

impl Leftover {
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), remedy: remedy.into() }
    }
}

/// Why a step stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Failed,
    TimedOut,
    Signal,
    LockLost,
}

/// Something that can end the running step from outside, for example after a signal or the loss of the lock.
pub trait Interruptible {
    /// Returns as soon as no action may begin or continue, with the reason.
    fn interrupted(&self) -> impl Future<Output = (Cause, String)> + Send;
}

/// The step at which an operation stopped, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Stopped {
    pub step: &'static str,
    pub cause: Cause,
    pub reason: String,
    #[serde(skip)]
    pub kind: StepErrorKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StepState {
    Done,
    Stopped,
    NotBegun,
}

/// The result of one step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StepReport {
    pub step: &'static str,
    pub state: StepState,
    pub duration_ms: u64,
    /// How long its undo took, if it ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo_ms: Option<u64>,
}

/// The result of a run: the step that stopped *and* everything that was left behind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    pub steps: Vec<StepReport>,
    pub stopped: Option<Stopped>,
    pub leftovers: Vec<Leftover>,
}

/// Runs `steps`, which `subject` can interrupt. If one stops, undoes all that were begun.
pub async fn run(
    steps: Vec<Step<'_>>,
    subject: &(impl Interruptible + Sync),
    progress: &dyn Progress,
) -> Outcome {
    let (mut outcome, mut undos) = (Outcome::default(), Vec::new());
    for mut step in steps {
        let mut report = StepReport {
            step: step.name,
            state: StepState::NotBegun,
            duration_ms: 0,
            undo_ms: None,
        };
        if outcome.stopped.is_none() {
            undos.push(step.undo.take());
            (outcome.stopped, report.duration_ms) = act(step, subject, progress).await;
            report.state =
                if outcome.stopped.is_some() { StepState::Stopped } else { StepState::Done };
        }
        outcome.steps.push(report);
    }
    if outcome.stopped.is_some() {
        for (undo, report) in undos.into_iter().zip(&mut outcome.steps).rev() {
            if let Some(undo) = undo {
                outcome.leftovers.extend(undo.run(report, progress).await);
            }
        }
    }
    outcome
}

/// Runs the action of `step`. Returns why it has stopped, if it has, and its duration in milliseconds.
async fn act(
    step: Step<'_>,
    subject: &(impl Interruptible + Sync),
    progress: &dyn Progress,
) -> (Option<Stopped>, u64) {
    let (name, limit, began) = (step.name, (step.limit)(), Instant::now());
    progress.report(&Event::Begun { step: name, limit });
    let stopped = |cause, kind, reason| Some(Stopped { step: name, cause, reason, kind });
    let stopped = tokio::select! {
        // If an interruption and a result arrive together, the interruption wins.
        biased;
        (cause, reason) = subject.interrupted() => stopped(cause, StepErrorKind::Failed, reason),
        result = timeout(limit, step.act) => match result {
            Ok(Ok(())) => None,
            Ok(Err(error)) => stopped(Cause::Failed, error.kind, error.reason),
            Err(_) => {
                let reason = format!("it did not end within {limit:?}");
                stopped(Cause::TimedOut, step.on_timeout, reason)
            }
        },
    };
    let took = began.elapsed();
    match &stopped {
        None => progress.report(&Event::Done { step: name, took }),
        Some(it) => progress.report(&Event::Stopped { step: name, took, reason: &it.reason }),
    }
    (stopped, millis(took))
}

impl Undo<'_> {
    /// Runs the undo within its limit, and notes its duration in `report`. Returns what it could not put back.
    async fn run(self, report: &mut StepReport, progress: &dyn Progress) -> Vec<Leftover> {
        let (step, limit, began) = (report.step, self.limit, Instant::now());
        progress.report(&Event::UndoBegun { step, limit });
        let leftovers = timeout(limit, self.act).await.unwrap_or_else(|_| {
            let what = format!("the undo of {step} did not end within {limit:?}");
            vec![Leftover::new(what, "run `pgcm status` to see what is left")]
        });
        let took = began.elapsed();
        progress.report(&Event::UndoDone { step, took, leftovers: &leftovers });
        report.undo_ms = Some(millis(took));
        leftovers
    }
}

#[cfg(test)]
mod tests;
