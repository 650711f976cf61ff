//! Runs steps in order, each under a limit. If one stops, all steps that were begun are undone, newest first.
//!
//! This module does not know what the steps do. A signal ends an `act`, never an `undo`. An interrupted
//! action may still have taken effect. So an undo must be idempotent, and change only what this run owns.

use std::{
    fmt::Display,
    future::{Future, ready},
    pin::Pin,
    time::Duration,
};

use pgcm_system::{error::chain, span::millis};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use crate::{
    model::finding::joined,
    operation::progress::{Event, Progress},
};

pub type Act<'a> = Pin<Box<dyn Future<Output = Result<(), StepError>> + Send + 'a>>;
pub type UndoAct<'a> = Pin<Box<dyn Future<Output = Vec<Leftover>> + Send + 'a>>;

/// One step of the table.
pub struct Step<T: 'static> {
    pub name: &'static str,
    /// None if an earlier step has not yielded what this one needs. The step then fails.
    pub act: for<'a> fn(&'a T) -> Option<Act<'a>>,
    /// Read when the step begins.
    pub limit: fn(&T) -> Duration,
    /// The error kind if the action does not end within the limit.
    pub on_timeout: StepErrorKind,
    pub undo: Option<Undo<T>>,
}

/// How a begun step is undone. Must be idempotent.
pub struct Undo<T: 'static> {
    /// None if the step has changed nothing.
    pub act: for<'a> fn(&'a T) -> Option<UndoAct<'a>>,
    pub limit: fn(&T) -> Duration,
}

/// Why a step failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepError {
    pub kind: StepErrorKind,
    pub reason: String,
}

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
    /// Anything else.
    Failed,
}

impl StepError {
    pub fn new(kind: StepErrorKind, reason: impl Into<String>) -> Self {
        Self { kind, reason: reason.into() }
    }

    /// `error` is why an external service did not answer.
    pub fn unanswered(error: impl std::error::Error) -> Self {
        Self::new(StepErrorKind::Unanswered, chain(&error).to_string())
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
    /// The command to run, or when it ends by itself.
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

/// Can end an action from outside.
pub trait Interruptible {
    /// Returns as soon as no action may begin or continue, with the reason.
    fn interrupted(&self) -> impl Future<Output = (Cause, String)> + Send;
}

/// Where a run stopped.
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

/// Runs `steps` on `subject`. If one stops, undoes all that were begun.
pub async fn run<T: Interruptible + Sync>(
    steps: &[Step<T>],
    subject: &T,
    progress: &dyn Progress,
) -> Outcome {
    let mut outcome = Outcome::default();
    for step in steps {
        if outcome.stopped.is_some() {
            let state = StepState::NotBegun;
            let report = StepReport { step: step.name, state, duration_ms: 0, undo_ms: None };
            outcome.steps.push(report);
            continue;
        }
        let (stopped, duration_ms) = act(step, subject, progress).await;
        let state = if stopped.is_some() { StepState::Stopped } else { StepState::Done };
        outcome.steps.push(StepReport { step: step.name, state, duration_ms, undo_ms: None });
        outcome.stopped = stopped;
    }
    if outcome.stopped.is_some() {
        undo_begun(steps, subject, progress, &mut outcome).await;
    }
    outcome
}

async fn act<T: Interruptible + Sync>(
    step: &Step<T>,
    subject: &T,
    progress: &dyn Progress,
) -> (Option<Stopped>, u64) {
    let limit = (step.limit)(subject);
    let began = Instant::now();
    progress.report(&Event::Begun { step: step.name, limit });
    let stopped = |cause, kind, reason| Some(Stopped { step: step.name, cause, reason, kind });
    let missing = || StepError::failed("an earlier step has not yielded what this one needs");
    let act = (step.act)(subject).unwrap_or_else(|| Box::pin(ready(Err(missing()))));
    let stopped = tokio::select! {
        // If an interruption and a result arrive together, the interruption wins.
        biased;
        (cause, reason) = subject.interrupted() => stopped(cause, StepErrorKind::Failed, reason),
        result = timeout(limit, act) => match result {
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
        None => progress.report(&Event::Done { step: step.name, took }),
        Some(stopped) => {
            progress.report(&Event::Stopped { step: step.name, took, reason: &stopped.reason });
        }
    }
    (stopped, millis(took))
}

async fn undo_begun<T: Interruptible + Sync>(
    steps: &[Step<T>],
    subject: &T,
    progress: &dyn Progress,
    outcome: &mut Outcome,
) {
    for (step, report) in steps.iter().zip(&mut outcome.steps).rev() {
        let Some(undo) = step.undo.as_ref().filter(|_| report.state != StepState::NotBegun) else {
            continue;
        };
        let limit = (undo.limit)(subject);
        let began = Instant::now();
        progress.report(&Event::UndoBegun { step: step.name, limit });
        let act = (undo.act)(subject).unwrap_or_else(|| Box::pin(ready(Vec::new())));
        let leftovers = timeout(limit, act).await.unwrap_or_else(|_| {
            let what = format!("the undo of {} did not end within {limit:?}", step.name);
            vec![Leftover::new(what, "run `pgcm status` to see what is left")]
        });
        let took = began.elapsed();
        progress.report(&Event::UndoDone { step: step.name, took, leftovers: &leftovers });
        report.undo_ms = Some(millis(took));
        outcome.leftovers.extend(leftovers);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::operation::progress::Silent;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum How {
        Fails,
        Hangs,
        Signalled,
    }

    /// Records all calls. Stops at one step, in one way.
    struct Subject {
        stop_at: &'static str,
        how: How,
        undo_hangs: bool,
        calls: Mutex<Vec<String>>,
        signal: tokio::sync::watch::Sender<bool>,
    }

    impl Interruptible for Subject {
        async fn interrupted(&self) -> (Cause, String) {
            let mut signal = self.signal.subscribe();
            let _ = signal.wait_for(|&set| set).await;
            (Cause::Signal, "SIGTERM".to_owned())
        }
    }

    impl Subject {
        fn new(stop_at: &'static str, how: How, undo_hangs: bool) -> Self {
            let signal = tokio::sync::watch::Sender::new(false);
            Self { stop_at, how, undo_hangs, calls: Mutex::default(), signal }
        }

        async fn act(&self, step: &'static str) -> Result<(), StepError> {
            self.calls.lock().unwrap().push(format!("act {step}"));
            if step == self.stop_at {
                match self.how {
                    How::Fails => return Err(StepError::failed("as requested")),
                    How::Hangs => std::future::pending::<()>().await,
                    How::Signalled => {
                        self.signal.send_replace(true);
                        std::future::pending::<()>().await;
                    }
                }
            }
            Ok(())
        }

        async fn undo(&self, step: &'static str) -> Vec<Leftover> {
            // Longer than an instant, so that a signal could end it if it were allowed to.
            tokio::time::sleep(Duration::from_millis(5)).await;
            self.calls.lock().unwrap().push(format!("undo {step}"));
            if self.undo_hangs {
                std::future::pending::<()>().await;
            }
            vec![Leftover::new(format!("leftover of {step}"), "sweep")]
        }
    }

    macro_rules! step {
        ($name:literal, $on_timeout:ident) => {
            Step {
                name: $name,
                act: |subject: &Subject| Some(Box::pin(subject.act($name))),
                limit: |_| Duration::from_millis(40),
                on_timeout: StepErrorKind::$on_timeout,
                undo: Some(Undo {
                    act: |subject: &Subject| Some(Box::pin(subject.undo($name))),
                    limit: |_| Duration::from_millis(40),
                }),
            }
        };
    }

    const STEPS: &[Step<Subject>] =
        &[step!("one", Unanswered), step!("two", Failed), step!("three", Failed)];

    #[tokio::test(start_paused = true)]
    async fn stopping_at_any_step_undoes_the_begun_ones_newest_first() {
        for (index, step) in STEPS.iter().enumerate() {
            for how in [How::Fails, How::Hangs, How::Signalled] {
                let subject = Subject::new(step.name, how, false);
                let outcome = run(STEPS, &subject, &Silent).await;
                let begun = &STEPS[..=index];
                let mut expected: Vec<String> =
                    begun.iter().map(|step| format!("act {}", step.name)).collect();
                expected.extend(begun.iter().rev().map(|step| format!("undo {}", step.name)));
                assert_eq!(*subject.calls.lock().unwrap(), expected, "{how:?}");

                let stopped = outcome.stopped.expect("it stopped");
                let cause = match how {
                    How::Fails => Cause::Failed,
                    How::Hangs => Cause::TimedOut,
                    How::Signalled => Cause::Signal,
                };
                assert_eq!((stopped.step, stopped.cause), (step.name, cause));
                let kind = if how == How::Hangs { step.on_timeout } else { StepErrorKind::Failed };
                assert_eq!(stopped.kind, kind, "{how:?} at {}", step.name);
                assert_eq!(
                    outcome.leftovers.len(),
                    begun.len(),
                    "each undo's leftover is reported"
                );
                let states: Vec<StepState> = outcome.steps.iter().map(|s| s.state).collect();
                assert_eq!(states.len(), STEPS.len());
                assert_eq!(states[index], StepState::Stopped);
                assert!(states[index + 1..].iter().all(|&s| s == StepState::NotBegun));
                assert!(outcome.steps[..=index].iter().all(|step| step.undo_ms.is_some()));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_undo_that_hangs_is_reported_and_the_others_still_run() {
        let subject = Subject::new("three", How::Fails, true);
        let outcome = run(STEPS, &subject, &Silent).await;
        let undone: Vec<String> = subject.calls.lock().unwrap().split_off(3);
        assert_eq!(undone, ["undo three", "undo two", "undo one"]);
        let leftovers: Vec<&str> =
            outcome.leftovers.iter().map(|leftover| leftover.what.as_str()).collect();
        assert_eq!(leftovers.len(), 3, "{leftovers:?}");
        assert!(leftovers[0].starts_with("the undo of three did not end"), "{leftovers:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_without_its_input_stops_the_run() {
        const STEPS: &[Step<Subject>] = &[Step { act: |_| None, ..step!("one", Failed) }];
        let subject = Subject::new("none", How::Fails, false);
        let stopped = run(STEPS, &subject, &Silent).await.stopped.expect("it stopped");
        assert_eq!(stopped.reason, "an earlier step has not yielded what this one needs");
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_that_succeeds_undoes_nothing() {
        let subject = Subject::new("none", How::Fails, false);
        let outcome = run(STEPS, &subject, &Silent).await;
        assert_eq!(*subject.calls.lock().unwrap(), ["act one", "act two", "act three"]);
        assert!(outcome.stopped.is_none() && outcome.leftovers.is_empty());
    }
}
