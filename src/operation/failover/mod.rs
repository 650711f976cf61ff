//! The planned failover (switchover): pauses clients, moves the primary, resumes clients.
//!
//! Start with [`steps`], the table of steps. [`pipeline`] runs any such table.

pub mod check;
pub mod clients;
mod commits;
pub mod migrate;
mod observe;
mod options;
pub mod report;
pub mod steps;
mod verify;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use pgcm_postgres::terminated::Terminated;
use pgcm_system::clock;
use slog::{Logger, info, warn};
use tokio::{task::JoinHandle, time::Instant};
use tokio_util::sync::CancellationToken;

pub use crate::operation::failover::options::{Announced, FailoverOptions, Way};
use crate::{
    exit::Exit,
    model::{
        Attempt, FAILOVER, Found, Primary, Quality, Stage,
        change::{Expected, key},
        format,
    },
    operation::{
        failover::{
            check::Checked,
            migrate::Moved,
            observe::Observed,
            report::{Earlier, Report},
        },
        held_clients::HeldClients,
        pipeline::{self, Cause, Interruptible, StepErrorKind},
        progress::{Event, Progress},
        run::Run,
    },
    rpc::PeerOptions,
    store::{
        Put, Store, history,
        lock::{Lock, LockError, LockOptions},
    },
    tls::Certificates,
};

/// How often an attempt begins again because an agent has started while it waited.
const RENEWALS: u32 = 3;
/// The longest wait between two attempts.
const LONGEST_BACKOFF: Duration = Duration::from_secs(300);

/// Moves the primary, and returns a report in all cases. The report holds the exit code.
///
/// `certificates` identify this process to the agents. `stop` ends the current action and begins the undo.
/// Only its own limits end the undo. If only open transactions stopped an attempt, it is undone completely,
/// lock included, before the next one begins.
pub async fn run(
    options: FailoverOptions,
    store: Arc<Store>,
    certificates: Arc<Certificates>,
    progress: Arc<dyn Progress>,
    stop: CancellationToken,
    log: Logger,
) -> Report {
    let of = if options.dry_run { 1 } else { options.attempts };
    let (mut attempt, mut wait, mut earlier) = (1, options.attempt_backoff, Vec::new());
    let mut renewals = 0;
    loop {
        let (store, certificates) = (store.clone(), certificates.clone());
        let (reported, stopped, log) = (progress.clone(), stop.clone(), log.clone());
        let failover = Failover::new(options.clone(), store, certificates, reported, stopped, log);
        let report = failover.carry_out().await;
        let is_outdated =
            report.stopped.as_ref().is_some_and(|it| it.kind == StepErrorKind::Outdated);
        if is_outdated
            && report.exit == Exit::PutBack
            && renewals < RENEWALS
            && !stop.is_cancelled()
        {
            renewals += 1;
            earlier.push(Earlier::of(&report));
            continue;
        }
        attempt += 1;
        if !report.busy || attempt > of || stop.is_cancelled() {
            return Report { earlier, ..report };
        }
        progress.report(&Event::Again { attempt, of, wait });
        tokio::select! {
            biased;
            () = stop.cancelled() => return Report { earlier, ..report },
            () = tokio::time::sleep(wait) => {}
        }
        earlier.push(Earlier::of(&report));
        wait = (wait * 2).min(LONGEST_BACKOFF);
    }
}

fn announce(report: &Report, log: &Logger) {
    let primary = report.new_primary.as_ref().map_or("unknown", |primary| &primary.name);
    match &report.stopped {
        None => info!(log, "the failover ended"; "event" => "failover.end",
            "attempt" => &report.attempt, "outcome" => report.outcome, "primary" => primary,
            "duration_ms" => report.duration_ms, "clients_held_ms" => report.clients_held_ms),
        Some(stopped) => warn!(log, "the failover stopped"; "event" => "failover.stop",
            "attempt" => &report.attempt, "outcome" => report.outcome, "primary" => primary,
            "step" => stopped.step, "reason" => &stopped.reason,
            "duration_ms" => report.duration_ms, "clients_held_ms" => report.clients_held_ms),
    }
}

/// One attempt, and what its steps have yielded so far.
///
/// Each value is stored once, before the effect that it describes, so that the undo finds it. The table in
/// [`steps`] hands the values to the steps and to the undo.
struct Failover {
    options: FailoverOptions,
    store: Arc<Store>,
    peers: PeerOptions,
    run: Run,
    log: Logger,
    /// What the last checks saw.
    observed: Mutex<Observed>,
    /// Transactions that were terminated because they blocked the pause or the replay on the target, and receivers of WAL.
    terminated: Mutex<Vec<Terminated>>,
    /// Durations of past failovers. Unset if there were none.
    past: OnceLock<Expected>,
    /// Key of this attempt in the history. Set by `lock`.
    history_key: OnceLock<String>,
    /// Set by `lock`.
    checked: OnceLock<Checked>,
    /// Set by `pause`.
    held: OnceLock<HeldClients>,
    /// The databases that were held ahead of the others. Set by `pause`.
    held_first: OnceLock<Vec<String>>,
    /// Set by `migrate`.
    moved: OnceLock<Moved>,
    /// Finds out when commits on the new primary could end, if they could not at once. Set by `follow`.
    commits: Mutex<Option<JoinHandle<Option<Instant>>>>,
    /// Its result. Set by `verify`.
    commits_at: OnceLock<Instant>,
    /// When a standby could replace the new primary. Set by `verify`.
    replaceable_at: OnceLock<Instant>,
}

impl Failover {
    fn new(
        options: FailoverOptions,
        store: Arc<Store>,
        certificates: Arc<Certificates>,
        progress: Arc<dyn Progress>,
        stop: CancellationToken,
        log: Logger,
    ) -> Self {
        let attempt = Attempt::new(&options.holder, FAILOVER, Stage::Lock.name());
        let lock_options = LockOptions { lease: options.lock_lease, poll: options.watch_interval };
        let lock = Lock::new(store.clone(), attempt.clone(), lock_options)
            .borrowing(options.lender.clone());
        let peers = PeerOptions { connect_limit: options.health_check_timeout, certificates };
        Self {
            options,
            store,
            peers,
            run: Run { attempt, lock, progress, stop },
            log,
            observed: Mutex::default(),
            terminated: Mutex::default(),
            past: OnceLock::new(),
            history_key: OnceLock::new(),
            checked: OnceLock::new(),
            held: OnceLock::new(),
            held_first: OnceLock::new(),
            moved: OnceLock::new(),
            commits: Mutex::default(),
            commits_at: OnceLock::new(),
            replaceable_at: OnceLock::new(),
        }
    }

    /// Runs all steps, or only the checks for a dry run.
    async fn carry_out(self) -> Report {
        let began = Instant::now();
        let steps = if self.options.dry_run { &steps::STEPS[..1] } else { steps::STEPS };
        let outcome = pipeline::run(steps, &self, &*self.run.progress).await;
        let report = Report::new(&self, began, outcome);
        self.record_end(&report).await;
        announce(&report, &self.log);
        report
    }

    /// Names what the move will end or empty, while it can still be stopped.
    fn announce_losses(&self) {
        let is_loss = |found: &&Found| found.finding.check.is(Quality::Loss) && !found.overridden;
        for found in self.observed.lock().findings.iter().filter(is_loss) {
            self.run.progress.report(&Event::Loss { found });
        }
    }

    /// Reports `transactions` now, and names them in the report at the end.
    fn add_terminated(&self, transactions: Vec<Terminated>) {
        if !transactions.is_empty() {
            self.run.progress.report(&Event::Terminated { transactions: &transactions });
            self.terminated.lock().extend(transactions);
        }
    }

    /// The primary, if this attempt has moved or restarted it.
    fn new_primary(&self) -> Option<&Primary> {
        self.moved.get()?.new_primary()
    }

    /// Records that this attempt has begun, before it changes anything. If the process dies, only this record
    /// and the noted steps remain.
    async fn record_begin(&self) {
        self.history_key.get_or_init(|| key(clock::unix_ms()));
        if let Some(Put { key, value, .. }) = self.record_of(Stage::Lock) {
            history::append(&self.store, &key, value, None, &self.log).await;
        }
    }

    /// The history entry while `step` runs.
    fn record_of(&self, step: Stage) -> Option<Put> {
        let key = self.history_key.get()?.clone();
        let value = format::encode(&Report::running(self, step.name()));
        Some(Put::new(key, value))
    }

    /// Writes the current step to the lock and to the history.
    ///
    /// # Errors
    /// As [`Lock::update`].
    async fn note(&self, step: Stage) -> Result<(), LockError> {
        let deadline = self.held.get().map_or(0, HeldClients::deadline_unix_ms);
        self.run.lock.update_with(step.name(), deadline, self.record_of(step)).await
    }

    async fn record_end(&self, report: &Report) {
        if self.options.leaves.is_some() {
            self.history_key.get_or_init(|| key(clock::unix_ms()));
        }
        let Some(key) = self.history_key.get() else { return };
        let value = format::encode(report);
        let moved_to = self.new_primary().filter(|it| report.old_primary.as_ref() != Some(it));
        history::append(&self.store, key, value, moved_to, &self.log).await;
    }
}

impl Interruptible for Failover {
    fn interrupted(&self) -> impl Future<Output = (Cause, String)> + Send {
        self.run.interrupted()
    }
}
