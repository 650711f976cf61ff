//! `pgcm upgrade switch` as a table. Both directions use it.

mod agents;
mod check;
mod commit;
mod hold;
mod report;

use std::{sync::OnceLock, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::{lsn::Lsn, terminated::Terminated};

pub(super) use crate::operation::upgrade::switch::check::{Checked, Pair};
use crate::{
    model::{Attempt, ClusterView, LOCK, Stage, upgrade::Side},
    operation::{
        held_clients::HeldClients,
        pipeline::{Cause, Interruptible, Step, StepErrorKind, Undo},
        progress::Event,
        run::Run,
        upgrade::{Outcome, PURPOSE, Upgrader},
    },
    store::lease::Lease,
};

/// Extra time for a step beyond its inner limits.
const SLACK: Duration = Duration::from_secs(3);
/// Limit for the checks, which read the catalogues of all databases.
const CHECKS: Duration = Duration::from_secs(600);

/// Clients are held after these, for a switch and for a comparison.
pub(super) const LOCKED: Step<Switch> = Step {
    name: Stage::Lock.name(),
    act: |s| Some(Box::pin(s.upgrader.take(&s.run.lock))),
    limit: |s| s.upgrader.options.lock_timeout + s.upgrader.options.health_check_timeout + SLACK,
    on_timeout: StepErrorKind::Unanswered,
    undo: None,
};
pub(super) const CHECKED: Step<Switch> = Step {
    name: Stage::Checks.name(),
    act: |s| Some(Box::pin(s.check())),
    limit: |_| CHECKS,
    on_timeout: StepErrorKind::Unanswered,
    undo: None,
};
pub(super) const PREPARED: Step<Switch> = Step {
    name: Stage::Prepare.name(),
    act: |s| Some(Box::pin(s.prepare(s.checked.get()?))),
    limit: |s| 2 * s.upgrader.options.prepare_timeout + SLACK,
    on_timeout: StepErrorKind::Failed,
    undo: None,
};
pub(super) const PAUSED: Step<Switch> = Step {
    name: Stage::Pause.name(),
    act: |s| Some(Box::pin(s.pause(s.checked.get()?))),
    limit: |s| s.upgrader.options.drain_timeout + s.upgrader.options.pause_expiry,
    on_timeout: StepErrorKind::Failed,
    undo: Some(Undo {
        act: |s| Some(Box::pin(s.undo_pause(s.held.get()?))),
        limit: |s| s.upgrader.options.pause_expiry + 2 * s.upgrader.options.resume_timeout + SLACK,
    }),
};
pub(super) const RESUMED: Step<Switch> = Step {
    name: Stage::Resume.name(),
    act: |s| Some(Box::pin(s.held.get()?.resume(&s.run))),
    limit: |s| 2 * s.upgrader.options.resume_timeout + SLACK,
    on_timeout: StepErrorKind::Failed,
    undo: None,
};

/// If the process dies before `commit`, the intent expires, and the source opens again. If it dies later, the supervises
/// open the target, and the proxies follow. Either way clients continue when their pause expires.
const STEPS: &[Step<Switch>] = &[
    LOCKED,
    CHECKED,
    PREPARED,
    PAUSED,
    Step {
        name: commit::FENCE,
        act: |s| Some(Box::pin(s.fence(s.checked.get()?, s.held.get()?))),
        limit: |s| s.patience(),
        on_timeout: StepErrorKind::Busy,
        undo: Some(Undo {
            act: |s| Some(Box::pin(s.undo_fence(s.checked.get()?, s.held.get()?))),
            limit: |s| s.upgrader.options.pause_expiry + SLACK,
        }),
    },
    Step {
        name: "drain",
        act: |s| Some(Box::pin(s.drain(s.checked.get()?))),
        limit: |s| s.patience(),
        on_timeout: StepErrorKind::Busy,
        undo: None,
    },
    Step {
        name: "commit",
        act: |s| Some(Box::pin(s.commit(s.checked.get()?, *s.start.get()?))),
        limit: |s| s.upgrader.options.health_check_timeout,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    Step {
        name: "open",
        act: |s| Some(Box::pin(s.await_open(s.checked.get()?, s.held.get()?))),
        limit: |s| s.upgrader.options.pause_expiry + SLACK,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    Step {
        name: Stage::Follow.name(),
        act: |s| Some(Box::pin(s.held.get()?.follow(&s.run, s.serving.get()?.primary.address))),
        limit: |s| s.upgrader.options.pause_expiry + s.upgrader.options.resume_timeout,
        on_timeout: StepErrorKind::Failed,
        undo: None,
    },
    RESUMED,
];

/// One attempt that holds clients, and what its steps have yielded so far.
pub(super) struct Switch {
    pub upgrader: Upgrader,
    /// Where clients go. `None` if they are held only for a comparison.
    to: Option<Side>,
    pub run: Run,
    /// Set by `checks`.
    pub checked: OnceLock<Checked>,
    /// Key of this attempt in the history. Set by `prepare`.
    history_key: OnceLock<String>,
    /// Set by `pause`.
    pub held: OnceLock<HeldClients>,
    /// The lease for the intent. It is renewed before each try to pause, so it ends before that pause.
    lease: OnceLock<Lease>,
    terminated: Mutex<Vec<Terminated>>,
    /// Whether only pgcm wrote while the snapshots were taken. Set by `snapshot`.
    pub was_still: OnceLock<bool>,
    /// Where the way back begins. Set by `drain`.
    start: OnceLock<Lsn>,
    /// The cluster that was seen open after the fence. Set by `open`, or by the undo.
    serving: OnceLock<ClusterView>,
}

/// Moves clients to the side `to`. If a try only took too long, another one follows.
pub async fn run(mut upgrader: Upgrader, to: Side) -> (Upgrader, Outcome) {
    let of = upgrader.options.attempts;
    let mut attempt = 1;
    loop {
        attempt += 1;
        let switch = Switch::new(upgrader, Some(to));
        let steps = if switch.upgrader.options.dry_run { &STEPS[1..2] } else { STEPS };
        let (outcome, is_busy) = switch.carry_out(steps).await;
        upgrader = switch.upgrader;
        if !is_busy || attempt > of || upgrader.stop.is_cancelled() {
            return (upgrader, outcome);
        }
        upgrader.progress.report(&Event::Again { attempt, of, wait: Duration::ZERO });
    }
}

impl Switch {
    pub(super) fn new(upgrader: Upgrader, to: Option<Side>) -> Self {
        upgrader.findings.lock().clear();
        let attempt = Attempt::new(&upgrader.options.holder, PURPOSE, Stage::Lock.name());
        let lock = upgrader.lock(LOCK, attempt.clone());
        let run =
            Run { attempt, lock, progress: upgrader.progress.clone(), stop: upgrader.stop.clone() };
        Self {
            upgrader,
            to,
            run,
            checked: OnceLock::new(),
            history_key: OnceLock::new(),
            held: OnceLock::new(),
            lease: OnceLock::new(),
            terminated: Mutex::default(),
            was_still: OnceLock::new(),
            start: OnceLock::new(),
            serving: OnceLock::new(),
        }
    }

    /// How long clients may wait for the fence, and again for the last changes, before the try is given up.
    pub(super) fn patience(&self) -> Duration {
        self.upgrader.options.drain_budget.unwrap_or(Duration::from_secs(1))
    }
}

impl Interruptible for Switch {
    fn interrupted(&self) -> impl Future<Output = (Cause, String)> + Send {
        self.run.interrupted()
    }
}
