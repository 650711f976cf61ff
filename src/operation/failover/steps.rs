//! The planned failover as a table.

use std::{convert::Infallible, future::Future, time::Duration};

use tokio::time::sleep;

use crate::{
    manager::PATIENCE,
    model::{Attempt, Stage},
    operation::{
        failover::{
            Failover,
            check::{Checked, LOGIN_RETRY, ROLES_SETTLE},
            migrate::CLIENTS_FIRST,
        },
        pipeline::{Act, Step, StepError, StepErrorKind, Undo},
    },
    store::lock::Acquired,
};

/// Extra time for a step beyond its inner limits, before the pipeline ends it.
const SLACK: Duration = Duration::from_secs(3);

/// If clients wait during a step, the step is written to etcd only after it has lasted this long. A write
/// would use resources of etcd that the clients need. The move is written at once: a proxy that starts now
/// must see it, and pause its clients.
const LATER: Duration = Duration::from_millis(50);
const AT_ONCE: Duration = Duration::ZERO;

/// The checks ask all agents twice if an agent or the target is missing at first. They wait for the target's own
/// PgBouncer, and if another standby has just become synchronous.
fn checks_limit(failover: &Failover) -> Duration {
    2 * (failover.options.health_check_timeout + SLACK) + LOGIN_RETRY + ROLES_SETTLE
}

/// Each row says which values of earlier steps its action and its undo need.
///
/// Undo runs newest first. It withdraws the move and waits for a primary, then resumes clients, then removes
/// the constraint and the lock. On success, `resume` and `unmigrate` do the same, so they need no undo. After
/// `unmigrate` the attempt only waits for the old primary.
pub(super) const STEPS: &[Step<Failover>] = &[
    Step {
        name: Stage::Checks.name(),
        act: |f| Some(Box::pin(f.first_check())),
        limit: checks_limit,
        on_timeout: StepErrorKind::Unanswered,
        undo: None,
    },
    Step {
        name: Stage::Lock.name(),
        act: |f| Some(Box::pin(f.take_lock(f.observed.lock().passed().ok()?))),
        limit: |f| f.options.lock_timeout + checks_limit(f) + SLACK,
        on_timeout: StepErrorKind::Unanswered,
        undo: Some(Undo {
            act: |f| Some(Box::pin(f.undo_lock(f.moved.get()))),
            limit: |f| PATIENCE + f.options.resume_timeout + SLACK,
        }),
    },
    Step {
        name: Stage::Prepare.name(),
        act: |f| f.noting(Stage::Prepare, AT_ONCE, f.prepare(f.checked.get()?)),
        limit: |f| f.options.prepare_timeout + SLACK,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    Step {
        name: Stage::Pause.name(),
        act: |f| Some(Box::pin(f.pause(f.checked.get()?))),
        limit: |f| f.options.drain_timeout + f.options.pause_expiry,
        on_timeout: StepErrorKind::Failed,
        undo: Some(Undo {
            act: |f| Some(Box::pin(f.undo_pause(f.held.get()?, f.moved.get()))),
            limit: |f| f.options.pause_expiry + 2 * f.options.resume_timeout + SLACK,
        }),
    },
    Step {
        name: Stage::Migrate.name(),
        act: |f| f.noting(Stage::Migrate, AT_ONCE, f.migrate(f.checked.get()?)),
        limit: |f| f.move_budget() + SLACK,
        on_timeout: StepErrorKind::Failed,
        undo: Some(Undo {
            act: |f| Some(Box::pin(f.undo_migrate(f.held.get()?, f.moved.get()?))),
            limit: |f| PATIENCE + f.options.resume_timeout + f.options.pause_expiry + SLACK,
        }),
    },
    Step {
        name: Stage::Follow.name(),
        act: |f| {
            f.noting(
                Stage::Follow,
                LATER,
                f.follow(f.checked.get()?, f.held.get()?, f.new_primary()?),
            )
        },
        limit: |f| f.options.pause_expiry + f.options.resume_timeout,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    Step {
        name: Stage::Resume.name(),
        act: |f| f.noting(Stage::Resume, LATER, f.held.get()?.resume(&f.run)),
        limit: |f| 2 * f.options.resume_timeout + SLACK,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    Step {
        name: Stage::Unmigrate.name(),
        act: |f| Some(Box::pin(f.unmigrate(f.moved.get()?))),
        limit: |f| CLIENTS_FIRST + 2 * PATIENCE + f.options.resume_timeout * 3 / 2 + SLACK,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    Step {
        name: Stage::Verify.name(),
        act: |f| Some(Box::pin(f.verify(f.checked.get()?, f.new_primary()?))),
        limit: |f| f.options.verify_timeout + f.options.health_check_timeout + SLACK,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
];

impl Failover {
    /// Takes the lock, and makes sure that `checked` is still true.
    async fn take_lock(&self, checked: Checked) -> Result<(), StepError> {
        match self
            .run
            .lock
            .acquire(self.options.lock_timeout)
            .await
            .map_err(StepError::unanswered)?
        {
            Acquired::HeldElsewhere(holder) => Err(locked(&holder)),
            Acquired::Held { waited, .. } => {
                if !waited {
                    self.same_primary(&checked).await?;
                }
                // The previous holder may have changed everything that the checks saw. An agent that was restarted
                // during the checks is not among theirs.
                let checked = if waited || self.has_new_agent().await? {
                    self.check().await?
                } else {
                    checked
                };
                self.checked.get_or_init(|| checked);
                self.announce_losses();
                self.record_begin().await;
                Ok(())
            }
        }
    }

    pub(super) async fn lock_is_free(&self) -> Result<(), StepError> {
        match self.run.lock.holder().await.map_err(StepError::unanswered)? {
            None => Ok(()),
            Some(holder) => Err(locked(&holder)),
        }
    }

    /// Runs `act`. After `delay`, writes to etcd which step this is.
    fn noting<'a>(
        &'a self,
        step: Stage,
        delay: Duration,
        act: impl Future<Output = Result<(), StepError>> + Send + 'a,
    ) -> Option<Act<'a>> {
        let note = async move {
            sleep(delay).await;
            // Best effort: clients do not wait for etcd here. If the lock turns out to be lost, that ends the
            // act.
            let _ = self.note(step).await;
            std::future::pending::<Infallible>().await
        };
        Some(Box::pin(async move {
            tokio::select! {
                biased;
                result = act => result,
                never = note => match never {},
            }
        }))
    }
}

fn locked(holder: &Attempt) -> StepError {
    let Attempt { holder, purpose, started_at, step, .. } = holder;
    let words =
        format!("{holder} holds the lock for `{purpose}` since {started_at}, now at step `{step}`");
    StepError::new(StepErrorKind::Locked, words)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pgcm_system::log::discard;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{
        config::Config,
        operation::{
            failover::{FailoverOptions, check::MOMENT},
            progress::Silent,
        },
        wiring,
    };

    #[test]
    fn there_is_time_to_ask_slow_agents_twice() {
        let (config, stop) = (Config::default(), CancellationToken::new());
        let store = wiring::store(&config).expect("it needs no files");
        let certificates = wiring::certificates(&config, "ops", discard());
        let (options, progress) = (FailoverOptions::dry_run(&config, "ops"), Arc::new(Silent));
        let failover = Failover::new(options, store, certificates, progress, stop, discard());
        let twice = 2 * failover.options.health_check_timeout + MOMENT + LOGIN_RETRY;
        for step in &STEPS[..2] {
            assert!((step.limit)(&failover) > twice, "{}", step.name);
        }
    }

    #[test]
    fn the_table_has_every_stage_in_its_order() {
        let names: Vec<_> = STEPS.iter().map(|step| step.name).collect();
        assert_eq!(names, Stage::ALL.map(Stage::name));
    }
}
