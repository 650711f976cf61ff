//! The rolling restart: one standby after the other, and the primary by a planned failover.
//!
//! [`plan`] chooses each step from the state of the cluster. A step has nothing to undo: what it holds back expires.

pub mod health;
pub mod in_place;
pub mod plan;
pub mod record;
pub mod report;
mod standby;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcm_system::{clock, log::discard, poll::Poller, proc, span::millis};
use tokio::time::{Instant, sleep};

use crate::{
    config::source::sha256,
    exit::Exit,
    model::{Check, Finding, Operation, Quality},
    operation::{
        context::Context,
        driver::{
            self,
            pipeline::{Interruptible, StepState},
            report::outcome_of,
            run::Run,
        },
        failover,
        options::OperationOptions,
        progress::{Progress, Silent},
        restart::{
            health::ClusterStatus,
            in_place::RestartInPlace,
            plan::{Action, Cluster, Plan, Step},
            record::Record,
            report::{Halt, Report, StepReport},
        },
    },
    store::StoreError,
};

/// The operation that locks the whole rolling restart. It holds no clients, and lends the lock to each one that does.
pub(crate) const ROLLING: Operation = Operation { purpose: "restart", ..Operation::RESTART };

/// Interval between two looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a rolling restart waits at first for a healthy cluster. What takes longer will not come by itself.
const MOMENT: Duration = Duration::from_secs(3);
/// A standby that has just returned can stream for this long before its cluster manager would make it synchronous.
const MANAGER_NOTICES: Duration = Duration::from_secs(12);
/// How long a failover is retried if its checks refuse. They passed when the rolling restart began.
const REFUSED_FOR: Duration = Duration::from_secs(30);
/// The operator is told at this interval what pgcm waits for.
const TOLD: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct RestartOptions {
    pub own_node: String,
    pub only_pending: bool,
    /// The command to run for each node instead of the restart, with its name in place of `{node}`. Empty: none.
    pub command: Vec<String>,
    /// The `command` as the operator typed it. It tells whether an earlier run is continued. Without a `command` it names
    /// the purpose of [`Watcher::restart`], which a failover does not replace.
    pub typed: Vec<String>,
    pub moves_back: bool,
    /// Forget what an earlier run has done.
    pub begins_anew: bool,
    pub may_lack_synchronous: bool,
    /// Time limit for each command or restart, and for each wait until the cluster is healthy.
    pub timeout: Duration,
}

impl RestartOptions {
    /// What the record keeps of the command, which may contain a secret. Empty without a command.
    fn command_hash(&self) -> String {
        if self.typed.is_empty() { String::new() } else { sha256(self.typed.join("\0")) }
    }
}

/// What a rolling restart needs from its caller: the status of the cluster, and a place to show progress.
#[tonic::async_trait]
pub trait Watcher: Sync {
    async fn look(&self) -> Result<ClusterStatus, StoreError>;
    /// Shows one line about the progress.
    fn tell(&self, line: &str);
    /// Returns the display to which a failover or a restart in place reports its steps.
    fn progress(&self) -> Arc<dyn Progress>;
    /// Restarts a standby in the caller's own way. `None` leaves that to the supervise of the node.
    async fn restart(&self, _node: &str, _seen: &ClusterStatus) -> Option<Result<(), Halt>> {
        None
    }
}

/// One run of a rolling restart.
struct Restart<'a> {
    options: RestartOptions,
    /// The context for the failovers and restarts in place, which hold clients.
    context: &'a Context,
    run: Run,
    watcher: &'a dyn Watcher,
}

/// Restarts the nodes, and returns a report in all cases. It stops at the first failure, and when the `context` is stopped.
pub async fn run(options: RestartOptions, context: &Context, watcher: &dyn Watcher) -> Report {
    let (restart, began) = (Restart::new(options, context, watcher), Instant::now());
    let mut report = Report {
        outcome: if restart.run.options.dry_run { "planned" } else { "done" },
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

/// If [`run`] would continue an earlier run, waits until the node that this was restarting is back. Changes nothing.
///
/// # Errors
/// If the cluster is not healthy within the time limit.
pub async fn await_interrupted(
    options: RestartOptions,
    context: &Context,
    watcher: &dyn Watcher,
) -> Result<(), Halt> {
    let restart = Restart::new(options, context, watcher);
    let Some(record) = restart.continued().await? else { return Ok(()) };
    restart.wait_until_healthy(&record, restart.options.timeout).await.map(drop)
}

impl<'a> Restart<'a> {
    fn new(options: RestartOptions, context: &'a Context, watcher: &'a dyn Watcher) -> Self {
        let holder = format!("{} (restart)", context.options.holder);
        let run =
            Run::new(context.with(OperationOptions { holder, ..context.options.clone() }), ROLLING);
        Self { options, context, run, watcher }
    }

    /// The record of the earlier run that this one continues.
    async fn continued(&self) -> Result<Option<Record>, Halt> {
        let earlier = Record::read(&self.run.store).await.map_err(Halt::unanswered)?;
        let own = (self.options.only_pending, self.options.command_hash());
        let is_same = |it: &Record| (it.plan.only_pending, it.plan.command.clone()) == own;
        Ok(earlier.filter(|it| is_same(it) && !it.nodes.is_empty() && !self.options.begins_anew))
    }

    /// Checks the plan, and runs one step after the other, each when the cluster is healthy.
    async fn carry_out(&self, record: &mut Record, report: &mut Report) -> Result<(), Halt> {
        let mut cluster = self.begin(record, report).await?;
        let poller = Poller::new(MANAGER_NOTICES, POLL_INTERVAL);
        while !self.options.may_lack_synchronous
            && cluster.irreplaceable(&record.plan.foresee(&cluster)).is_some()
            && cluster.standbys.iter().any(|it| !it.may_be_synchronous())
            && poller.again().await
        {
            cluster = self.wait_until_healthy(record, MOMENT).await?;
        }
        let steps = record.plan.foresee(&cluster);
        report.primary = Some(cluster.primary.name.clone());
        report.steps = steps.iter().cloned().map(StepReport::from).collect();
        report.warnings = self.check(&cluster, &steps).await?;
        if self.run.options.dry_run {
            return Ok(());
        }
        let mut done = 0;
        while let Some(step) = record.plan.next(&cluster) {
            report.steps.truncate(done);
            report.steps.extend(record.plan.foresee(&cluster).into_iter().map(StepReport::from));
            self.watcher.tell(&format!("[{}/{}] {step}", done + 1, report.steps.len()));
            record.write(&self.run.store).await.map_err(Halt::unanswered)?;
            let (began, entry) = (Instant::now(), &mut report.steps[done]);
            entry.state = StepState::Stopped;
            let result = match step.action {
                Action::Restart | Action::Command => {
                    self.restart_standby(&step, record).await.map(|it| report.warnings.extend(it))
                }
                _ => self.with_clients_held(&step, entry).await,
            };
            entry.duration_ms = millis(began.elapsed());
            result?;
            (entry.state, done, record.own_boot) = (StepState::Done, done + 1, None);
            record.plan.finish(&step, &cluster);
            record.write(&self.run.store).await.map_err(Halt::unanswered)?;
            cluster = self.wait_until_healthy(record, self.options.timeout).await?;
            report.primary = Some(cluster.primary.name.clone());
        }
        report.steps.truncate(done);
        let left = cluster.nodes().filter(|it| !it.pending.settings.is_empty());
        let words = |it: &plan::Node| {
            format!("{} still needs a restart for {}", it.name, it.pending.settings.join(", "))
        };
        report.warnings.extend(left.map(words));
        self.run.store.remove(record::KEY).await.map_err(Halt::unanswered)
    }

    /// Takes the lock, finds out what an earlier run has done, and returns the cluster.
    async fn begin(&self, record: &mut Record, report: &mut Report) -> Result<Cluster, Halt> {
        let (RestartOptions { only_pending, own_node, .. }, usual) =
            (&self.options, &self.run.options);
        // The lock of a run that was killed expires with its lease.
        let was_killed = Record::read(&self.run.store).await.map_err(Halt::unanswered)?.is_some();
        self.lock(usual.lock_timeout.max(if was_killed {
            usual.lock_lease + MOMENT
        } else {
            Duration::ZERO
        }))
        .await?;
        let cluster = if let Some(earlier) = self.continued().await? {
            *record = earlier;
            report.continues = Some(record.started_at.clone());
            self.watcher.tell(&format!(
                "continuing the restart of {}; --anew begins again",
                record.started_at
            ));
            self.wait_until_healthy(
                record,
                if usual.dry_run { MOMENT } else { self.options.timeout },
            )
            .await?
        } else {
            let command = self.options.command_hash();
            record.plan.command.clone_from(&command);
            let cluster = self.wait_until_healthy(record, MOMENT).await?;
            record.started_at = clock::now_rfc3339();
            record.nodes = cluster.nodes().map(|it| it.name.clone()).collect();
            record.plan = Plan::new(*only_pending, command, cluster.primary.name.clone());
            cluster
        };
        record.plan.reopen(&cluster);
        record.plan.moves_back = self.options.moves_back;
        record.plan.only_restarts = self.options.command.is_empty();
        if record.has_rebooted(own_node, &proc::boot()) {
            record.plan.finish(&Step { action: Action::Command, node: own_node.clone() }, &cluster);
        }
        record.own_boot = None;
        Ok(cluster)
    }

    /// Takes the failover lock within `timeout`. A dry run only requires that it is free.
    async fn lock(&self, timeout: Duration) -> Result<(), Halt> {
        if self.run.options.dry_run {
            return Ok(self.run.require_free_lock().await?);
        }
        let patient =
            self.run.with(OperationOptions { lock_timeout: timeout, ..self.run.options.clone() });
        Ok(self.or_stop(patient.take(&self.run.lock)).await?.map(drop)?)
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
        let moves = steps.iter().any(|it| matches!(it.action, Action::Failover | Action::MoveBack));
        let dry = OperationOptions { dry_run: true, ..self.context.options.clone() };
        let report = self.stop_primary(moves, dry, Arc::new(Silent)).await;
        let findings = || report.findings.iter().map(|it| &it.finding);
        let is_overridden = self.run.overrides(&Check::Start);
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

    /// Runs a `step` that stops the primary, and repeats it for a while if it is refused.
    async fn with_clients_held(&self, step: &Step, entry: &mut StepReport) -> Result<(), Halt> {
        let options = OperationOptions {
            target: (step.action == Action::MoveBack).then(|| step.node.clone()),
            ..self.context.options.clone()
        };
        let until = Instant::now() + REFUSED_FOR;
        // Just after a standby has restarted, the cluster manager may make another one synchronous.
        let moves = step.action != Action::RestartInPlace;
        let mut may_repeat = moves;
        loop {
            self.or_stop(async {}).await?;
            let report = self.stop_primary(moves, options.clone(), self.watcher.progress()).await;
            entry.clients_held_ms = report.clients_held_ms;
            match report.exit {
                Exit::Done => return Ok(()),
                Exit::PutBack if Instant::now() < until && std::mem::take(&mut may_repeat) => {
                    sleep(MOMENT).await
                }
                Exit::Refused if Instant::now() < until => sleep(POLL_INTERVAL).await,
                _ => return Err(Halt::by(&format!("pgcm could not {step}"), report)),
            }
        }
    }

    /// Runs a failover if the primary `moves`, and otherwise its restart in place. Both borrow the lock.
    async fn stop_primary(
        &self,
        moves: bool,
        mut options: OperationOptions,
        progress: Arc<dyn Progress>,
    ) -> driver::report::Report {
        if self.run.lock.is_taken() {
            options.lender = Some(self.run.attempt.id.clone());
        }
        let context = Context { progress, log: discard(), ..self.context.with(options) };
        if moves {
            failover::run(&context).await
        } else {
            driver::run(&context, RestartInPlace::default).await.0
        }
    }

    async fn look(&self, record: &Record) -> Result<Cluster, Halt> {
        let seen = self.watcher.look().await.map_err(Halt::unanswered)?;
        let whole = seen.healthy_cluster(&record.nodes, !self.options.command.is_empty());
        whole.map_err(|why| Halt::new(format!("the cluster is not healthy: {why}"), ""))
    }

    /// Waits until the cluster is healthy and has all nodes of the `record`, at most for `limit`.
    async fn wait_until_healthy(&self, record: &Record, limit: Duration) -> Result<Cluster, Halt> {
        let (poller, mut told) = (Poller::new(limit, POLL_INTERVAL), Instant::now());
        loop {
            match self.or_stop(self.look(record)).await? {
                Ok(cluster) => return Ok(cluster),
                Err(halt) if !poller.again().await => return Err(halt),
                Err(halt) if told.elapsed() >= TOLD => {
                    self.watcher.tell(&format!("  waiting, because {}", halt.reason));
                    told = Instant::now();
                }
                Err(_) => {}
            }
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

    /// The exit code after a `halt`: once a step has begun, it says whether the cluster is healthy again.
    async fn exit(&self, halt: &Halt, record: &Record, report: &Report) -> Exit {
        if report.steps.iter().all(|it| it.state == StepState::NotBegun) {
            return halt.exit;
        }
        let is_healthy = halt.exit != Exit::ManualAction && self.look(record).await.is_ok();
        if is_healthy { Exit::PutBack } else { Exit::ManualAction }
    }
}
