//! The steps that operations share.

use std::time::Duration;

use pgcm_system::error::chain;
use tokio::time::sleep;

use crate::{
    manager::{SETTLE_LIMIT, profile::shared_namespace},
    model::{Check, Quality, ReportedFinding, Stage},
    operation::{
        driver::{
            Table,
            check::{LOGIN_RETRY, ROLES_SETTLE},
            pipeline::{Leftover, Step, StepError, StepErrorKind},
            run::Run,
        },
        progress::Event,
    },
};

/// Extra time for a step beyond its inner limits, before the pipeline ends it.
pub const SLACK: Duration = Duration::from_secs(3);

/// If clients wait during a step, the step is written to the store only after it has lasted this long. A write would use
/// resources of the store that the clients need.
pub const NOTE_DELAY: Duration = Duration::from_millis(50);

/// Time limit of the step `checks`. It asks all agents twice if an agent or the target is missing at first, and once
/// more with twice the time if one is slow. It waits for the target's own PgBouncer, and if another standby has just
/// become synchronous.
fn checks_limit(run: &Run) -> Duration {
    4 * run.options.health_check_timeout + 2 * SLACK + LOGIN_RETRY + ROLES_SETTLE
}

/// Runs [`Table::check`], which includes the operator's veto. It is the only step of a dry run.
pub fn checks<'a>(run: &'a Run, table: &'a dyn Table) -> Step<'a> {
    let act = async move {
        if let Some(finding) = shared_namespace(&run.store).await? {
            return Err(run.refusal(finding));
        }
        if !run.lock.is_taken() {
            return check_before_lock(run, table).await;
        }
        table.check(run).await?;
        run.begin().await
    };
    Step::new(Stage::Checks.name(), checks_limit(run), act).on_timeout(StepErrorKind::Unanswered)
}

/// Runs the checks before the lock is taken. If another process has it and `lock-timeout` is 0, fails before any agent
/// is asked. A dry run still asks the agents, and then ends like a real run.
async fn check_before_lock(run: &Run, table: &dyn Table) -> Result<(), StepError> {
    let waits = run.options.lock_timeout;
    if run.options.dry_run {
        let (free, checked) = (run.require_free_lock().await, table.check(run).await);
        let Err(taken) = free else { return checked };
        let remedy = match waits.is_zero() {
            true => "wait until it is free, see `pgcm status`, or use --lock-timeout".to_owned(),
            false => format!("a real run would wait up to {waits:?} for it"),
        };
        let finding = Check::Lock.refuse_if(waits.is_zero(), &taken.reason, remedy);
        run.add((taken.kind == StepErrorKind::Locked).then_some(finding));
        return if waits.is_zero() { Err(taken) } else { checked };
    }
    if waits.is_zero() {
        run.require_free_lock().await?;
    }
    let checked = table.check(run).await;
    if waits.is_zero() && checked.is_err() {
        // What was found may be the work of another operation that has begun since.
        run.require_free_lock().await?;
    }
    checked
}

/// Takes the failover lock. If the checks came first, it makes sure that what they saw is still true.
pub fn lock<'a>(run: &'a Run, table: &'a dyn Table) -> Step<'a> {
    let act = async move {
        let has_waited = run.take(&run.lock).await?;
        let Some(primary) = run.observed.lock().primary.clone() else { return Ok(()) };
        if !has_waited {
            run.require_primary(&primary).await?;
        }
        // The previous holder may have changed everything that the checks saw. An agent that was restarted during the
        // checks is not among theirs.
        if has_waited || (!run.operation.is_inevitable() && run.has_new_agent().await?) {
            table.check(run).await?;
        }
        run.begin().await
    };
    let release = async { Vec::from_iter(run.release_lock().await) };
    Step::new(Stage::Lock.name(), run.options.lock_timeout + checks_limit(run) + SLACK, act)
        .on_timeout(StepErrorKind::Unanswered)
        .undo(SETTLE_LIMIT + run.options.resume_timeout + SLACK, release)
}

/// Runs [`Table::prepare`] while clients work.
pub fn prepare<'a>(run: &'a Run, table: &'a dyn Table) -> Step<'a> {
    let limit = run.options.prepare_timeout + run.options.warm_timeout + 2 * SLACK;
    noted(run, Duration::ZERO, Step::new(Stage::Prepare.name(), limit, table.prepare(run)))
}

/// Waits for a good moment, and holds all clients. Its undo resumes them, at the new primary if one is known.
pub fn pause<'a>(run: &'a Run, table: &'a dyn Table) -> Step<'a> {
    let options = &run.options;
    let undo = async {
        let Ok(held) = run.held() else { return Vec::new() };
        let address = run.facts.lock().new_primary.as_ref().map(|it| it.address);
        held.undo(run, address).await
    };
    Step::new(Stage::Pause.name(), options.drain_timeout + options.pause_expiry, run.pause(table))
        .undo(options.pause_expiry + 2 * options.resume_timeout + SLACK, undo)
}

/// Builds the step that awaits `first`, and then resumes each PgBouncer as soon as it points at the new primary.
pub fn follow<'a>(run: &'a Run, first: impl Future<Output = ()> + Send + 'a) -> Step<'a> {
    let act = async {
        first.await;
        let new = run.facts.lock().new_primary.clone();
        let new = new.ok_or_else(|| StepError::failed("the new primary is not known"))?;
        run.held()?.follow(run, new.address).await
    };
    let limit = run.options.pause_expiry + run.options.resume_timeout;
    noted(run, NOTE_DELAY, Step::new(Stage::Follow.name(), limit, act))
}

/// Makes sure that every agent has resumed its clients.
pub fn resume(run: &Run) -> Step<'_> {
    let (limit, act) =
        (2 * run.options.resume_timeout + SLACK, async { run.held()?.resume(run).await });
    noted(run, NOTE_DELAY, Step::new(Stage::Resume.name(), limit, act))
}

/// Writes the name of `step` to the lock and the history once it has lasted for `delay`. Clients do not wait for that. If
/// the lock turns out to be lost, that ends the step.
pub fn noted<'a>(run: &'a Run, delay: Duration, step: Step<'a>) -> Step<'a> {
    let name = step.name;
    step.alongside(async move {
        sleep(delay).await;
        let _ = run.note(name).await;
    })
}

impl Run {
    /// Begins the history entry, and names what the operation will end or empty while it can still be stopped. Call it
    /// when the checks have passed and the lock is taken.
    async fn begin(&self) -> Result<(), StepError> {
        let checked = self.observed.lock().checked().ok_or_else(|| self.refused())?;
        self.checked.get_or_init(|| checked);
        let is_loss =
            |found: &&ReportedFinding| found.finding.check.is(Quality::Loss) && !found.overridden;
        for found in self.findings.lock().iter().filter(is_loss) {
            self.progress.report(&Event::Loss { found });
        }
        self.record_begin().await;
        Ok(())
    }

    /// Releases the lock if it is taken. Returns a leftover if the store does not answer.
    pub async fn release_lock(&self) -> Option<Leftover> {
        let was_taken = self.lock.is_taken();
        let error = self.lock.release().await.err().filter(|_| was_taken)?;
        Some(Leftover::new(
            format!("the lock is not released: {}", chain(&error)),
            format!("it expires within {:?}", self.options.lock_lease),
        ))
    }
}

#[cfg(test)]
mod tests {
    use pgcm_system::log::discard;

    use super::*;
    use crate::{
        config::Config,
        model::Operation,
        operation::{context::Context, driver::check::MOMENT, options::OperationOptions},
        wiring,
    };

    #[test]
    fn there_is_time_to_ask_slow_agents_twice() {
        let config = Config::default();
        let store = wiring::store(&config).expect("it needs no files");
        let certificates = wiring::certificates(&config, "ops", discard());
        let options = OperationOptions::new(&config, "ops");
        let run =
            Run::new(Context::new(options, store, certificates, discard()), Operation::FAILOVER);
        assert!(checks_limit(&run) > 4 * run.options.health_check_timeout + MOMENT + LOGIN_RETRY);
    }
}
