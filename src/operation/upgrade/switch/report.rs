//! The result of an attempt, and its entry in the history.

use std::time::Duration;

use pgcm_system::{clock, span::millis};
use tokio::time::{Instant, timeout};

use crate::{
    exit::Exit,
    model::{
        Attempt, Change, ClusterView, RUNNING,
        change::{Kind, PastFinding, PastStep, PastStop, key},
        format::encode,
        upgrade::Side,
    },
    operation::{
        pipeline::{self, Interruptible, Leftover, Step, StepErrorKind, StepState},
        upgrade::{
            Outcome, PURPOSE, exit_of,
            switch::{Checked, Switch},
        },
    },
    store::history,
};

/// How long the servers are left to clients after a switch.
const SETTLE: Duration = Duration::from_secs(1);

impl Switch {
    /// Runs `steps`, and releases the lock. Also returns whether another attempt may succeed.
    pub(in crate::operation::upgrade) async fn carry_out(
        &self,
        steps: &[Step<Self>],
    ) -> (Outcome, bool) {
        let began = Instant::now();
        let pipeline::Outcome { steps, stopped, mut leftovers } =
            pipeline::run(steps, self, &*self.run.progress).await;
        let checked = self.checked.get();
        let is_target = |view: &ClusterView| {
            checked.is_some_and(|it| it.target.system_identifier == view.system_identifier)
        };
        let has_moved = self.serving.get().is_some_and(is_target);
        let (exit, message, hint) = match (&stopped, self.to.zip(checked)) {
            (Some(stop), _) if stop.kind == StepErrorKind::Refused => {
                (Exit::Refused, stop.reason.clone(), "")
            }
            (Some(stop), _) if !has_moved || !leftovers.is_empty() => {
                let exit =
                    if self.held.get().is_some() { Exit::PutBack } else { exit_of(stop.kind) };
                let exit = if leftovers.is_empty() { exit } else { Exit::ManualAction };
                (
                    exit,
                    format!("stopped at {}: {}", stop.step, stop.reason),
                    "`pgcm upgrade status` shows which cluster clients use",
                )
            }
            (_, Some((to, Checked { upgrade, target, .. }))) => {
                let version = upgrade.cluster(to).map_or(0, |it| it.version);
                let place = format!(
                    "Postgres {version} on {}",
                    self.serving.get().unwrap_or(target).primary.name
                );
                match to {
                    _ if !has_moved => {
                        (Exit::Done, format!("dry run: clients would move to {place}"), "")
                    }
                    Side::New => (Exit::Done, format!("clients use {place}"), FROM_NEW),
                    Side::Old => (Exit::Done, format!("clients use {place}"), FROM_OLD),
                }
            }
            _ => (Exit::Done, String::new(), ""),
        };
        let held = self.held.get().and_then(|it| {
            Some(it.ended_at()? - it.began_at()?).or_else(|| it.given_up().into_iter().max())
        });
        let clients_held_ms = held.map(millis);
        let mut outcome =
            Outcome { steps, clients_held_ms, ..self.upgrader.outcome(exit, message, hint) };
        let stop = stopped
            .as_ref()
            .map(|it| PastStop { step: it.step.to_owned(), reason: it.reason.clone() });
        self.record(Some((&outcome, stop, began.elapsed()))).await;
        if has_moved && stopped.is_none() {
            self.settle().await;
        }
        if let Err(error) = self.run.lock.release().await {
            leftovers.push(Leftover::new(error.to_string(), "it expires by itself"));
        }
        outcome.leftovers = leftovers;
        let is_busy = stopped
            .is_some_and(|it| matches!(it.kind, StepErrorKind::Busy | StepErrorKind::Outdated));
        (outcome, is_busy && exit == Exit::PutBack)
    }

    /// Clients wait until PgBouncer has logged in for them. Two things would compete with that: replication turns round
    /// when the lock is free, and Postgres cleans up after sessions that have read all sequences.
    async fn settle(&self) {
        let settle = async {
            if self.run.lock.update("settle", 0).await.is_ok() {
                self.run.interrupted().await;
            }
        };
        let _ = timeout(SETTLE, settle).await;
    }

    /// Writes the history entry of a switch: at its begin, and then with its `end`.
    pub(super) async fn record(&self, end: Option<(&Outcome, Option<PastStop>, Duration)>) {
        let Some(checked) = self.checked.get().filter(|_| self.to.is_some()) else { return };
        let key = match end {
            None => Some(self.history_key.get_or_init(|| key(clock::unix_ms()))),
            Some(_) => self.history_key.get(),
        };
        let Some(key) = key else { return };
        let Attempt { id, holder, started_at, .. } = self.run.attempt.clone();
        let version = |side| checked.upgrade.cluster(side).map(|it| it.version);
        let mut change = Change {
            kind: Kind::Upgrade,
            started_at: Some(started_at),
            outcome: RUNNING.to_owned(),
            attempt: Some(id),
            holder: Some(holder),
            old_primary: Some(checked.source.primary.clone()),
            new_primary: self.serving.get().map(|it| it.primary.clone()),
            from_version: version(checked.upgrade.active),
            to_version: self.to.and_then(version),
            terminated: self.terminated.lock().clone(),
            ..Change::default()
        };
        if let Some((outcome, stopped, took)) = end {
            let name = match outcome.exit {
                Exit::Done => "done",
                Exit::ManualAction => "needs_hands",
                _ => "put_back",
            };
            let done = outcome.steps.iter().filter(|it| it.state == StepState::Done);
            change.steps = done
                .map(|it| PastStep {
                    step: it.step.into(),
                    state: "done".into(),
                    duration_ms: it.duration_ms,
                })
                .collect();
            let overridden =
                outcome.findings.iter().filter(|it| it.overridden).map(|it| PastFinding {
                    by: PURPOSE.to_owned(),
                    check: it.finding.check.name().to_owned(),
                    message: it.finding.message.clone(),
                    overridden: true,
                });
            (change.outcome, change.stopped, change.findings) =
                (name.to_owned(), stopped, overridden.collect());
            (change.ended_at, change.duration_ms) =
                (Some(clock::now_rfc3339()), Some(millis(took)));
            change.clients_held_ms = outcome.clients_held_ms;
        }
        history::append(&self.upgrader.store, key, encode(&change), None, &self.upgrader.log).await;
    }
}

const FROM_NEW: &str = "the old cluster follows now; run `pgcm upgrade finish` when you are sure, or: pgcm upgrade switch --back";
const FROM_OLD: &str =
    "the new cluster follows now; run `pgcm upgrade switch` again, or: pgcm upgrade abort";
