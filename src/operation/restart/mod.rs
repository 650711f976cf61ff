//! The rolling restart: one standby after the other, and the primary by a planned failover.
//!
//! [`plan`] chooses each step from the state of the cluster. A step has nothing to undo: what it holds back expires.

pub mod plan;
pub mod record;
pub mod report;
mod standby;
pub mod whole;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcm_system::{clock, log::discard, proc, span::millis};
use slog::Logger;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    config::source::sha256,
    exit::Exit,
    model::{Attempt, Check, Finding, Quality},
    operation::{
        failover::{self, FailoverOptions, Way, report::outcome_of},
        pipeline::{Interruptible, StepState},
        progress::{Progress, Silent},
        restart::{
            plan::{Action, Cluster, Plan, Step},
            record::Record,
            report::{Halt, Report, StepReport},
            whole::Seen,
        },
        run::Run,
    },
    rpc::PeerOptions,
    store::{
        Store, StoreError,
        lock::{Acquired, Lock, LockOptions},
    },
    tls::Certificates,
};

/// Interval between two looks at the cluster.
const LOOK: Duration = Duration::from_millis(500);
/// What is missing for this long at the beginning is not about to come by itself.
const MOMENT: Duration = Duration::from_secs(3);
/// The checks have passed before, so a failover that they refuse is tried again for this long.
const REFUSED_FOR: Duration = Duration::from_secs(30);
/// The operator is told at this interval what pgcm waits for.
const TOLD: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct RestartOptions {
    /// For its failovers. With `dry_run`, nothing is changed.
    pub failover: FailoverOptions,
    pub own_node: String,
    pub only_pending: bool,
    /// Runs for each node instead of the restart, with its name in place of `{node}`. Empty: none.
    pub command: Vec<String>,
    /// The same as the operator typed it. It tells whether an earlier run is continued.
    pub typed: Vec<String>,
    pub moves_back: bool,
    /// Forget what an earlier run has done.
    pub begins_anew: bool,
    pub may_lack_synchronous: bool,
    /// For a command, and for each wait until the cluster is whole.
    pub timeout: Duration,
}

/// What a restart needs from its caller.
#[tonic::async_trait]
pub trait Watcher: Sync {
    async fn look(&self) -> Result<Seen, StoreError>;
    /// Shows one line about the progress.
    fn tell(&self, line: &str);
    /// Shows that of a failover.
    fn progress(&self) -> Arc<dyn Progress>;
}

struct Restart<'a> {
    options: RestartOptions,
    store: Arc<Store>,
    peers: PeerOptions,
    run: Run,
    watcher: &'a dyn Watcher,
    log: Logger,
}

/// Restarts the nodes, and returns a report in all cases. It stops at the first failure, and at `stop`.
pub async fn run(
    options: RestartOptions,
    store: Arc<Store>,
    certificates: Arc<Certificates>,
    watcher: &dyn Watcher,
    stop: CancellationToken,
    log: Logger,
) -> Report {
    let (usual, began) = (&options.failover, Instant::now());
    let attempt = Attempt::new(&format!("{} (restart)", usual.holder), "restart", "looking");
    let timing = LockOptions { lease: usual.lock_lease, poll: usual.watch_interval };
    let lock =
        Lock::new(Arc::clone(&store), attempt.clone(), timing).borrowing(usual.lender.clone());
    let peers = PeerOptions { connect_limit: usual.health_check_timeout, certificates };
    let run = Run { attempt, lock, progress: Arc::new(Silent), stop };
    let restart = Restart { options, store, peers, run, watcher, log };
    let mut report = Report {
        outcome: if restart.options.failover.dry_run { "planned" } else { "done" },
        exit_code: 0,
        continues: None,
        steps: Vec::new(),
        primary: None,
        duration_ms: 0,
        stopped: None,
        warnings: Vec::new(),
        exit: Exit::Done,
    };
    let mut record = Record::default();
    if let Err(halt) = Box::pin(restart.carry_out(&mut record, &mut report)).await {
        report.exit = restart.exit(&halt, &record, &report).await;
        (report.outcome, report.stopped) = (outcome_of(report.exit), Some(halt));
    }
    // Otherwise it expires.
    let _ = restart.run.lock.release().await;
    Report { exit_code: report.exit as u8, duration_ms: millis(began.elapsed()), ..report }
}

impl Restart<'_> {
    async fn carry_out(&self, record: &mut Record, report: &mut Report) -> Result<(), Halt> {
        let mut cluster = self.begin(record, report).await?;
        let steps = record.plan.foresee(&cluster);
        report.primary = Some(cluster.primary.name.clone());
        report.steps = steps.iter().cloned().map(StepReport::from).collect();
        report.warnings = self.check(&cluster, &steps).await?;
        if self.options.failover.dry_run {
            return Ok(());
        }
        let mut done = 0;
        while let Some(step) = record.plan.next(&cluster) {
            report.steps.truncate(done);
            report.steps.extend(record.plan.foresee(&cluster).into_iter().map(StepReport::from));
            self.watcher.tell(&format!("[{}/{}] {step}", done + 1, report.steps.len()));
            record.write(&self.store).await.map_err(Halt::unanswered)?;
            let (began, entry) = (Instant::now(), &mut report.steps[done]);
            entry.state = StepState::Stopped;
            let result = match step.action {
                Action::Restart | Action::Command => {
                    self.visit(&step, record).await.map(|it| report.warnings.extend(it))
                }
                _ => self.with_clients_held(&step, entry).await,
            };
            entry.duration_ms = millis(began.elapsed());
            result?;
            (entry.state, done, record.own_boot) = (StepState::Done, done + 1, None);
            record.plan.finish(&step, &cluster);
            record.write(&self.store).await.map_err(Halt::unanswered)?;
            cluster = self.whole(record, self.options.timeout).await?;
            report.primary = Some(cluster.primary.name.clone());
        }
        report.steps.truncate(done);
        let left = cluster.nodes().filter(|it| !it.pending.settings.is_empty());
        let words = |it: &plan::Node| {
            format!("{} still needs a restart for {}", it.name, it.pending.settings.join(", "))
        };
        report.warnings.extend(left.map(words));
        self.store.remove(record::KEY).await.map_err(Halt::unanswered)
    }

    /// Takes the lock, finds out what an earlier run has done, and returns the cluster.
    async fn begin(&self, record: &mut Record, report: &mut Report) -> Result<Cluster, Halt> {
        let RestartOptions { failover: usual, only_pending, typed, own_node, .. } = &self.options;
        let command = if typed.is_empty() { String::new() } else { sha256(typed.join("\0")) };
        let read = async || Record::read(&self.store).await.map_err(Halt::unanswered);
        // The lock of a run that was killed expires with its lease.
        let was_killed = read().await?.is_some();
        self.lock(usual.lock_timeout.max(if was_killed {
            usual.lock_lease + MOMENT
        } else {
            Duration::ZERO
        }))
        .await?;
        let earlier = read().await?.unwrap_or_default();
        let is_same =
            (earlier.plan.only_pending, &earlier.plan.command) == (*only_pending, &command);
        let cluster = if is_same && !earlier.nodes.is_empty() && !self.options.begins_anew {
            *record = earlier;
            report.continues = Some(record.started_at.clone());
            self.watcher.tell(&format!(
                "continuing the restart of {}; --anew begins again",
                record.started_at
            ));
            self.whole(record, if usual.dry_run { MOMENT } else { self.options.timeout }).await?
        } else {
            record.plan.command.clone_from(&command);
            let cluster = self.whole(record, MOMENT).await?;
            record.started_at = clock::now_rfc3339();
            record.nodes = cluster.nodes().map(|it| it.name.clone()).collect();
            record.plan = Plan::new(*only_pending, command, cluster.primary.name.clone());
            cluster
        };
        record.plan.reopen(&cluster);
        record.plan.moves_back = self.options.moves_back;
        if record.has_rebooted(own_node, &proc::boot()) {
            record.plan.finish(&Step { action: Action::Command, node: own_node.clone() }, &cluster);
        }
        record.own_boot = None;
        Ok(cluster)
    }

    async fn lock(&self, timeout: Duration) -> Result<(), Halt> {
        let holder = match self.options.failover.dry_run {
            true => self.run.lock.holder().await,
            false => {
                self.or_stop(self.run.lock.acquire(timeout)).await?.map(|acquired| match acquired {
                    Acquired::HeldElsewhere(holder) => Some(holder),
                    Acquired::Held { .. } => None,
                })
            }
        };
        let Some(Attempt { holder, purpose, started_at, .. }) = holder.map_err(Halt::unanswered)?
        else {
            return Ok(());
        };
        let reason = format!("{holder} holds the lock for `{purpose}` since {started_at}");
        Err(Halt { exit: Exit::Locked, ..Halt::new(reason, "") })
    }

    /// Refuses now what would stop one of the `steps` later. Returns the warnings of the checks.
    async fn check(&self, cluster: &Cluster, steps: &[Step]) -> Result<Vec<String>, Halt> {
        let mut touched =
            cluster.nodes().filter(|node| steps.iter().any(|it| it.node == node.name));
        if let Some(plan::Node { name, pending, .. }) =
            touched.find(|it| !it.pending.errors.is_empty())
        {
            let reason =
                format!("Postgres on {name} would not start again: {}", pending.errors.join("; "));
            return Err(Halt::new(reason, "correct its configuration"));
        }
        if let Some(node) =
            cluster.irreplaceable(steps).filter(|_| !self.options.may_lack_synchronous)
        {
            let reason = format!(
                "no other standby can be synchronous while {node} restarts, so commits would be on fewer machines, or \
                 wait"
            );
            return Err(Halt::new(
                reason,
                "add a standby, or accept that with --without-synchronous",
            ));
        }
        if steps.is_empty() {
            return Ok(Vec::new());
        }
        let dry = FailoverOptions { dry_run: true, ..self.options.failover.clone() };
        let report = self.fail_over(dry, Arc::new(Silent)).await;
        let findings = || report.findings.iter().map(|it| &it.finding);
        let is_overridden =
            self.options.failover.overrides.iter().any(|it| it == Check::Start.name());
        let is_stopped = |node: &String| steps.iter().any(|it| it.node == *node);
        let stays_down = |it: &&Finding| it.check == Check::Start && it.node.iter().any(is_stopped);
        if let Some(Finding { message, remedy, .. }) =
            findings().find(stays_down).filter(|_| !is_overridden)
        {
            return Err(Halt::new(message, remedy));
        }
        let holds = steps.iter().any(|it| !matches!(it.action, Action::Restart | Action::Command));
        let is_paused = findings().any(|it| it.check == Check::Maintenance);
        if report.exit != Exit::Done && (holds || is_paused) {
            return Err(Halt::by("the checks of a planned failover refuse", report));
        }
        // This restart ends the first, and without a move nobody meets the second.
        let matters = |it: &&Finding| {
            it.check != Check::PendingRestart && (holds || !it.check.is(Quality::Momentary))
        };
        let warnings = findings().filter(matters).map(|it| match it.check {
            Check::Unchecked => format!("not checked: {it}"),
            _ => it.to_string(),
        });
        Ok(Vec::from_iter(BTreeSet::from_iter(warnings)))
    }

    async fn with_clients_held(&self, step: &Step, entry: &mut StepReport) -> Result<(), Halt> {
        let options = FailoverOptions {
            way: if step.action == Action::RestartInPlace { Way::Restart } else { Way::Move },
            target: (step.action == Action::MoveBack).then(|| step.node.clone()),
            ..self.options.failover.clone()
        };
        let until = Instant::now() + REFUSED_FOR;
        // Just after a standby has restarted, the cluster manager may make another one synchronous.
        let mut may_repeat = step.action != Action::RestartInPlace;
        loop {
            self.or_stop(async {}).await?;
            let report = self.fail_over(options.clone(), self.watcher.progress()).await;
            entry.clients_held_ms = report.clients_held_ms;
            match report.exit {
                Exit::Done => return Ok(()),
                Exit::PutBack if Instant::now() < until && std::mem::take(&mut may_repeat) => {
                    sleep(MOMENT).await
                }
                Exit::Refused if Instant::now() < until => sleep(LOOK).await,
                _ => return Err(Halt::by(&format!("pgcm could not {step}"), report)),
            }
        }
    }

    async fn fail_over(
        &self,
        mut options: FailoverOptions,
        progress: Arc<dyn Progress>,
    ) -> failover::report::Report {
        if self.run.lock.is_taken() {
            options.lender = Some(self.run.attempt.id.clone());
        }
        let (store, certificates) = (Arc::clone(&self.store), Arc::clone(&self.peers.certificates));
        Box::pin(failover::run(
            options,
            store,
            certificates,
            progress,
            self.run.stop.clone(),
            discard(),
        ))
        .await
    }

    async fn look(&self, record: &Record) -> Result<Cluster, Halt> {
        let seen = self.watcher.look().await.map_err(Halt::unanswered)?;
        let whole = seen.whole(&record.nodes, !record.plan.command.is_empty());
        whole.map_err(|why| Halt::new(format!("the cluster is not whole: {why}"), ""))
    }

    /// Waits until the cluster is whole, at most `limit`.
    async fn whole(&self, record: &Record, limit: Duration) -> Result<Cluster, Halt> {
        let (until, mut told) = (Instant::now() + limit, Instant::now());
        loop {
            match self.or_stop(self.look(record)).await? {
                Ok(cluster) => return Ok(cluster),
                Err(halt) if Instant::now() >= until => return Err(halt),
                Err(halt) if told.elapsed() >= TOLD => {
                    self.watcher.tell(&format!("  waiting, because {}", halt.reason));
                    told = Instant::now();
                }
                Err(_) => {}
            }
            sleep(LOOK).await;
        }
    }

    /// Shows the `step` in the lock. That also renews the fencing token after a failover.
    async fn note(&self, step: &str) -> Result<(), Halt> {
        self.run.lock.update(step, 0).await.map_err(Halt::unanswered)
    }

    /// Runs `work`, unless a signal comes or the lock is lost.
    async fn or_stop<T>(&self, work: impl Future<Output = T>) -> Result<T, Halt> {
        tokio::select! {
            biased;
            (_, reason) = self.run.interrupted() => Err(Halt { exit: Exit::PutBack, ..Halt::new(reason, "") }),
            done = work => Ok(done),
        }
    }

    async fn exit(&self, halt: &Halt, record: &Record, report: &Report) -> Exit {
        if report.steps.iter().all(|it| it.state == StepState::NotBegun) {
            return halt.exit;
        }
        let is_whole = halt.exit != Exit::ManualAction && self.look(record).await.is_ok();
        if is_whole { Exit::PutBack } else { Exit::ManualAction }
    }
}
