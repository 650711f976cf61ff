//! The steps of every operation in which the primary stops while clients are held: it moves, or restarts in place.

mod check;
mod commits;
mod find;
mod prepare;

use std::{
    future::pending,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

pub(super) use self::{check::check_with_time, prepare::prepare};
use crate::{
    manager::{SETTLE_LIMIT, profile::Advice},
    model::{Effect, Primary, Stage},
    operation::driver::{
        Table,
        check::Checked,
        pipeline::{Leftover, Outcome, Step, StepError, Stopped},
        run::Run,
        steps::{self, SLACK},
    },
    rpc::agent::supervises,
};

/// No move is begun with less time than this.
const LEAST_MOVE: Duration = Duration::from_millis(500);
/// Clients that were just resumed are opening connections. Withdrawing the request may make the cluster manager compute a
/// new plan, which uses the processors, so that waits for this long.
const CLIENTS_FIRST: Duration = Duration::from_millis(300);
/// The same at most, while some of them are not served yet.
const SERVED_FIRST: Duration = Duration::from_secs(2);
/// Interval between two tries to find the primary.
pub(super) const RETRY: Duration = Duration::from_millis(200);

/// What one attempt knows about the stop of the primary.
#[derive(Default)]
pub(super) struct PrimaryStop {
    /// The agent that was asked for the stop has named the primary after it. Until then, it may still send the request to
    /// the cluster manager.
    is_answered: AtomicBool,
    /// Finds out when commits on the new primary could end, if they could not at once.
    commits: Mutex<Option<JoinHandle<Option<Instant>>>>,
    /// Waits for the synchronous standby of the new primary, if its commits do that in Postgres.
    standby: tokio::sync::Mutex<Option<commits::StandbyWait>>,
}

impl PrimaryStop {
    /// Whether the agent that was asked for the stop has named the primary after it.
    pub(super) fn is_answered(&self) -> bool {
        self.is_answered.load(Relaxed)
    }

    /// Notes that the agent that was asked for the stop has named the primary after it.
    pub(super) fn note_answer(&self) {
        self.is_answered.store(true, Relaxed);
    }

    /// The primary, if it is known to be a different node than before, or to have restarted as planned.
    pub(super) fn new_primary(&self, run: &Run) -> Option<Primary> {
        let has_restarted = !run.operation.has(Effect::Promotion) && self.is_answered();
        let old = &run.checked().ok()?.primary;
        run.facts.lock().new_primary.clone().filter(|new| has_restarted || new.name != old.name)
    }

    /// The step `pause`. Its undo first waits for a synchronous standby of the new primary.
    pub(super) fn pause<'a>(&'a self, run: &'a Run, table: &'a dyn Table) -> Step<'a> {
        steps::pause(run, table).before_undo(async {
            if run.held().is_ok_and(|held| held.are_waiting()) {
                self.await_demand(run).await;
            }
            self.await_standby(run).await;
            Vec::new()
        })
    }

    /// Stops the primary by `request`, which gets its time limit and returns the primary afterwards. The undo waits for any
    /// primary, because this process cannot know whether the stop had begun.
    pub(super) fn migrate<'a, F>(
        &'a self,
        run: &'a Run,
        request: impl FnOnce(&'a Checked, Duration) -> F + Send + 'a,
    ) -> Step<'a>
    where
        F: Future<Output = Result<Primary, String>> + Send + 'a,
    {
        let act = async move {
            let (checked, budget, least) = (run.checked()?, budget(run), least_budget(run));
            if budget < least {
                return Err(StepError::failed(format!(
                    "only {budget:?} of pause-expiry is left for the move, and it needs at least {least:?}"
                )));
            }
            run.facts.lock().has_requested_change = true;
            run.awaiting(Stage::Migrate, &[checked.supervise.peer.name().to_owned()]);
            let answer = tokio::select! {
                biased;
                answer = request(checked, budget) => {
                    answer.inspect(|_| self.note_answer()).map_err(StepError::failed)?
                }
                promoted = promoted(run, checked, budget) => promoted,
            };
            let stays = format!("{} is still the primary", answer.name);
            run.facts.lock().new_primary = Some(answer);
            self.new_primary(run).map(drop).ok_or_else(|| StepError::failed(stays))
        };
        let undo = async {
            if self.is_in_doubt(run) { find::note_primary(run).await } else { Vec::new() }
        };
        let step =
            Step::new(Stage::Migrate.name(), SLACK, act).limited_by(|| budget(run) + SLACK).undo(
                SETTLE_LIMIT + run.options.resume_timeout + run.options.pause_expiry + SLACK,
                undo,
            );
        // A proxy that starts now must see this step at once, and pause its clients.
        steps::noted(run, Duration::ZERO, step)
    }

    /// Whether the stop was requested, but is not known to have had its result.
    pub(super) fn is_in_doubt(&self, run: &Run) -> bool {
        let is_requested = run.facts.lock().has_requested_change;
        is_requested && self.new_primary(run).is_none()
    }

    /// The step `follow`: waits until no commit on the new primary can end without its standby, then resumes clients there.
    pub(super) fn follow<'a>(&'a self, run: &'a Run) -> Step<'a> {
        steps::follow(run, self.await_demand(run))
    }

    /// The step `unmigrate`: runs `withdraw`, which removes the request to the cluster manager, and releases the lock.
    pub(super) fn unmigrate<'a>(
        &'a self,
        run: &'a Run,
        withdraw: impl Future<Output = Option<Leftover>> + Send + 'a,
    ) -> Step<'a> {
        let options = &run.options;
        let first = options.synchronous_wait.max(SERVED_FIRST);
        let limit = first + 2 * SETTLE_LIMIT + options.resume_timeout * 3 / 2 + 2 * SLACK;
        Step::new(Stage::Unmigrate.name(), limit, async {
            let noted = async {
                sleep(CLIENTS_FIRST).await;
                let _ = run.note(Stage::Unmigrate.name()).await;
            };
            // Once the lock is free, a setting may be restored that makes commits wait for the standby.
            tokio::join!(
                noted,
                run.held()?.await_served(run, SERVED_FIRST),
                self.await_standby(run)
            );
            let (request, lock) = (withdraw.await, run.release_lock().await);
            request.or(lock).map_or(Ok(()), |leftover| Err(StepError::failed(leftover.what)))
        })
    }

    /// The step `verify` without a wait for the old primary: it only notes when commits could complete.
    pub(super) fn verify_commits<'a>(&'a self, run: &'a Run) -> Step<'a> {
        Step::new(Stage::Verify.name(), SLACK, async {
            self.note_commits(run).await;
            Ok(())
        })
    }

    /// Adds a leftover if the primary has moved, but the steps have stopped before that was verified.
    pub(super) fn conclude(&self, run: &Run, outcome: &mut Outcome) {
        if let (Some(stopped), Ok(checked), Some(new)) =
            (&outcome.stopped, run.checked(), self.new_primary(run))
            && new.name != checked.primary.name
        {
            let look = checked.manager.advice(Advice::Look);
            outcome.leftovers.push(unverified(stopped, &checked.primary.name, &new.name, &look));
        }
    }
}

/// Returns when a standby says that it is published as the new primary. The old primary learns that from the store, some
/// round trips later. It never returns if no standby says so within `limit`.
async fn promoted(run: &Run, checked: &Checked, limit: Duration) -> Primary {
    let may_be = |node: &String| match run.operation.has(Effect::Promotion) {
        true => *node == checked.target,
        false => *node != checked.primary.name,
    };
    let standbys = supervises(&checked.agents).filter(|it| may_be(&it.host));
    let calls = standbys.map(|it| it.peer.promoted(run.claim(), checked.primary.timeline, limit));
    let mut answers = FuturesUnordered::from_iter(calls);
    while let Some(answer) = answers.next().await {
        if let Ok(primary) = answer {
            return primary;
        }
    }
    pending().await
}

/// How long the primary's stop may take now: the rest of the pause, minus a margin in which PgBouncers follow.
fn budget(run: &Run) -> Duration {
    let expiry = run.options.pause_expiry;
    let margin = (expiry / 10).clamp(Duration::from_millis(100), Duration::from_secs(2));
    let left =
        run.held().map_or(expiry, |held| held.deadline().saturating_duration_since(Instant::now()));
    left.saturating_sub(margin).min(run.options.move_timeout)
}

/// The least time that a move needs: twice the median of past moves, but no more than `move_timeout`.
fn least_budget(run: &Run) -> Duration {
    let median =
        run.facts.lock().expected.as_ref().and_then(|past| past.median(Stage::Migrate.name()));
    let twice = median.map_or(LEAST_MOVE, |median| median * 2);
    twice.max(LEAST_MOVE).min(run.options.move_timeout)
}

/// The leftover of a run that moved the primary, but stopped before the result was verified.
fn unverified(stopped: &Stopped, old: &str, new: &str, look: &str) -> Leftover {
    let (what, remedy) = if stopped.step == Stage::Verify.name() {
        (
            format!("the primary has moved to {new}, but {old} has not returned as a standby"),
            format!(
                "run `pgcm status` to see whether {new} still runs, see the log of Postgres on {old}, and {look}"
            ),
        )
    } else {
        (
            format!("the primary is {new} although the failover has stopped; not verified"),
            format!("run `pgcm status`: {old} should be a streaming standby"),
        )
    };
    Leftover::new(what, remedy)
}
