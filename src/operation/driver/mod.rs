//! Runs every operation: its attempts, its entry in the history, and its report.
//!
//! An operation implements [`Table`]. It builds its rows from [`steps`], which has the checks, the lock, the pause and the
//! resume, and from steps of its own. [`pipeline`] runs them and undoes them.

pub mod check;
mod history;
pub mod observe;
mod pause;
pub mod pipeline;
pub mod report;
pub mod run;
pub mod steps;

use std::time::Duration;

use slog::{Logger, info, warn};
use tokio::time::{Instant, sleep};

use crate::{
    exit::Exit,
    model::{Operation, Stage},
    operation::{
        context::Context,
        driver::{
            pipeline::{Outcome, Step, StepError, StepErrorKind},
            report::{Earlier, Report},
            run::Run,
        },
        progress::Event,
    },
};

/// How often an operation may begin again because what its checks saw is no longer true.
const RENEWALS: u32 = 3;
/// How long an operation waits at its end to hear that its clients are served. It reports the wait until then.
const SERVED_WITHIN: Duration = Duration::from_secs(10);
/// How long an operation that has stopped waits for that.
const SERVED_SOON: Duration = Duration::from_millis(500);
/// The longest wait between two attempts.
const LONGEST_BACKOFF: Duration = Duration::from_secs(300);

/// An operation as a table of steps. A value of this type holds what one attempt has to remember.
#[tonic::async_trait]
pub trait Table: Send + Sync {
    /// The operation's name, its kind in the history, and the effects that decide which checks concern it.
    fn operation(&self) -> Operation;

    /// The steps in their order. If one stops, those that have begun are undone, newest first.
    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>>;

    /// Checks whether the operation may begin, for [`steps::checks`]. It runs again if the lock was not free at once.
    async fn check(&self, run: &Run) -> Result<(), StepError> {
        run.accept(run.observe(None).await?)
    }

    /// Prepares the nodes, for [`steps::prepare`]. It is repeated now and then while pgcm seeks a moment to pause.
    async fn prepare(&self, _: &Run) -> Result<(), StepError> {
        Ok(())
    }

    /// Runs before each try to pause, when the expiry of that pause has already begun.
    async fn before_pause(&self, _: &Run) -> Result<(), StepError> {
        Ok(())
    }

    /// Corrects the `outcome` of the steps and their undo, before it becomes the report.
    fn conclude(&self, _: &Run, _outcome: &mut Outcome) {}

    /// Runs when all steps are done and the history says so, before the driver releases the lock. An error changes the
    /// report, but not the history.
    async fn afterwards(&self, _: &Run) -> Result<(), StepError> {
        Ok(())
    }
}

/// Runs an operation, and returns a report in all cases. The report holds the exit code.
///
/// Each attempt gets a `new_table`, and the last one is returned too. If only open transactions have stopped an attempt,
/// it is undone completely, lock included, before the next one begins.
pub async fn run<T: Table>(context: &Context, new_table: impl Fn() -> T) -> (Report, T) {
    let Context { options, progress, stop, .. } = context;
    let of = if options.dry_run { 1 } else { options.attempts };
    let (mut attempt, mut wait, mut renewals) = (1, options.attempt_backoff, 0);
    let mut earlier = Vec::new();
    loop {
        let table = new_table();
        let report = Box::pin(attempt_once(context, &table)).await;
        let is_outdated = report.exit == Exit::PutBack
            && report.stopped.as_ref().is_some_and(|it| it.kind == StepErrorKind::Outdated);
        // Without a wait, the checks would find the same transactions again.
        let is_busy = report.busy && !(report.exit == Exit::Refused && wait.is_zero());
        let goes_on = if stop.is_cancelled() {
            false
        } else if is_outdated && renewals < RENEWALS {
            renewals += 1;
            true
        } else if is_busy && attempt < of {
            attempt += 1;
            progress.report(&Event::Again { attempt, of, wait });
            let waited = stop.run_until_cancelled(sleep(wait)).await;
            wait = (wait * 2).min(LONGEST_BACKOFF);
            waited.is_some()
        } else {
            false
        };
        if !goes_on {
            return (Report { earlier, ..report }, table);
        }
        earlier.push(Earlier::of(&report));
    }
}

/// Runs all steps, or only the checks for a dry run.
async fn attempt_once(context: &Context, table: &dyn Table) -> Report {
    context.findings.lock().clear();
    let (run, began) = (Run::new(context.clone(), table.operation()), Instant::now());
    let mut steps = table.steps(&run);
    steps.retain(|step| !run.options.dry_run || step.name == Stage::Checks.name());
    let mut outcome = pipeline::run(steps, &run, &*run.progress).await;
    if let Ok(held) = run.held() {
        let limit = if outcome.stopped.is_none() { SERVED_WITHIN } else { SERVED_SOON };
        held.await_served(&run, limit).await;
        run.add(held.errors());
    }
    table.conclude(&run, &mut outcome);
    let mut report = Report::new(&run, began, outcome);
    run.record_end(&report).await;
    log_end(&report, &run.log);
    if report.exit == Exit::Done && !run.options.dry_run {
        if let Err(error) = table.afterwards(&run).await {
            report.fail_afterwards(&run, error);
        }
        report.leftovers.extend(run.release_lock().await);
    }
    report
}

fn log_end(report: &Report, log: &Logger) {
    let primary = report.new_primary.as_ref().map_or("unknown", |primary| &primary.name);
    match &report.stopped {
        None => info!(log, "the operation ended"; "event" => "failover.end",
            "operation" => report.operation, "attempt" => &report.attempt,
            "outcome" => report.outcome, "primary" => primary,
            "duration_ms" => report.duration_ms, "clients_held_ms" => report.clients_held_ms),
        Some(stopped) => warn!(log, "the operation stopped"; "event" => "failover.stop",
            "operation" => report.operation, "attempt" => &report.attempt,
            "outcome" => report.outcome, "primary" => primary,
            "step" => stopped.step, "reason" => &stopped.reason,
            "duration_ms" => report.duration_ms, "clients_held_ms" => report.clients_held_ms),
    }
}
