//! The order of actions and undos.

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

const LIMIT: Duration = Duration::from_millis(40);
const STEPS: [(&str, StepErrorKind); 3] = [
    ("one", StepErrorKind::Unanswered),
    ("two", StepErrorKind::Failed),
    ("three", StepErrorKind::Failed),
];

fn steps(subject: &Subject) -> Vec<Step<'_>> {
    let step = |(name, kind)| {
        Step::new(name, LIMIT, subject.act(name)).on_timeout(kind).undo(LIMIT, subject.undo(name))
    };
    STEPS.map(step).into()
}

#[tokio::test(start_paused = true)]
async fn stopping_at_any_step_undoes_the_begun_ones_newest_first() {
    for (index, (name, on_timeout)) in STEPS.into_iter().enumerate() {
        for how in [How::Fails, How::Hangs, How::Signalled] {
            let subject = Subject::new(name, how, false);
            let outcome = run(steps(&subject), &subject, &Silent).await;
            let begun = &STEPS[..=index];
            let mut expected: Vec<String> =
                begun.iter().map(|step| format!("act {}", step.0)).collect();
            expected.extend(begun.iter().rev().map(|step| format!("undo {}", step.0)));
            assert_eq!(*subject.calls.lock().unwrap(), expected, "{how:?}");

            let stopped = outcome.stopped.expect("it stopped");
            let cause = match how {
                How::Fails => Cause::Failed,
                How::Hangs => Cause::TimedOut,
                How::Signalled => Cause::Signal,
            };
            assert_eq!((stopped.step, stopped.cause), (name, cause));
            let kind = if how == How::Hangs { on_timeout } else { StepErrorKind::Failed };
            assert_eq!(stopped.kind, kind, "{how:?} at {name}");
            assert_eq!(outcome.leftovers.len(), begun.len(), "each undo's leftover is reported");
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
    let outcome = run(steps(&subject), &subject, &Silent).await;
    let undone: Vec<String> = subject.calls.lock().unwrap().split_off(3);
    assert_eq!(undone, ["undo three", "undo two", "undo one"]);
    let leftovers: Vec<&str> =
        outcome.leftovers.iter().map(|leftover| leftover.what.as_str()).collect();
    assert_eq!(leftovers.len(), 3, "{leftovers:?}");
    assert!(leftovers[0].starts_with("the undo of three did not end"), "{leftovers:?}");
}

#[tokio::test(start_paused = true)]
async fn a_step_without_its_input_stops_the_run() {
    let (subject, input) = (Subject::new("none", How::Fails, false), OnceLock::<()>::new());
    let steps = vec![Step::new("one", LIMIT, async { earlier(&input).copied() })];
    let stopped = run(steps, &subject, &Silent).await.stopped.expect("it stopped");
    assert_eq!(stopped.reason, "an earlier step has not yielded what this one needs");
}

#[tokio::test(start_paused = true)]
async fn a_run_that_succeeds_undoes_nothing() {
    let subject = Subject::new("none", How::Fails, false);
    let outcome = run(steps(&subject), &subject, &Silent).await;
    assert_eq!(*subject.calls.lock().unwrap(), ["act one", "act two", "act three"]);
    assert!(outcome.stopped.is_none() && outcome.leftovers.is_empty());
}
