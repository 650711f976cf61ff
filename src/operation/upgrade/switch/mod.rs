//! `pgcm upgrade switch` as a table. Both directions use it.

mod check;
mod commit;
mod compare;
mod prepare;
mod views;

use std::{sync::OnceLock, time::Duration};

use pgcm_postgres::lsn::Lsn;
use tokio::time::timeout;

pub(super) use crate::operation::upgrade::switch::check::{Checked, Pair};
use crate::{
    model::{Check, ClusterView, Finding, Operation, Stage, upgrade::Side},
    operation::{
        driver::{
            self, Table,
            pipeline::{self, Interruptible, Step, StepError, StepErrorKind::Busy, earlier},
            run::Run,
            steps::{self, SLACK},
        },
        upgrade::{UpgradeResult, Upgrader},
    },
    store::lease::Lease,
};

/// Limit for the checks, which read the catalogues of all databases.
const CHECKS: Duration = Duration::from_secs(600);
/// How long the lock is kept after a switch, so that clients have the servers to themselves.
const SETTLE: Duration = Duration::from_secs(1);

const FROM_NEW: &str = "the old cluster follows now; run `pgcm upgrade finish` when you are sure, or: pgcm upgrade switch --back";
const FROM_OLD: &str =
    "the new cluster follows now; run `pgcm upgrade switch` again, or: pgcm upgrade abort";

/// Moves clients to the side `to`. If an attempt only took too long, another one follows.
pub async fn run(upgrader: &Upgrader, to: Side) -> UpgradeResult {
    let stale =
        upgrader.until_signal(Box::pin(upgrader.refresh_views(to))).await.unwrap_or_else(|error| {
            // The checks name the cause better, if it lasts.
            let words = format!("materialized views may be stale: {}", error.reason);
            vec![Check::UpgradeViews.refuse(words, "try again")]
        });
    let switch = || Switch { stale: stale.clone(), ..Switch::new(upgrader, to) };
    let (report, switch) = driver::run(upgrader, switch).await;
    let target = switch.serving.get().or(switch.checked.get().map(|it| &it.target));
    let node = target.map_or("", |it| &it.primary.name);
    let place = format!("Postgres {} on {node}", report.to_version.unwrap_or_default());
    let done = match to {
        _ if upgrader.options.dry_run => (format!("dry run: clients would move to {place}"), ""),
        Side::New => (format!("clients use {place}"), FROM_NEW),
        Side::Old => (format!("clients use {place}"), FROM_OLD),
    };
    upgrader.reported(report, done)
}

/// One attempt to move clients to the other cluster, and what its steps have yielded so far.
pub struct Switch<'u> {
    upgrader: &'u Upgrader,
    /// The cluster that clients move to: the old or the new one.
    to: Side,
    /// The materialized views that could not be refreshed there.
    stale: Vec<Finding>,
    /// Both clusters, and sessions on them. Set by the step `checks`.
    checked: OnceLock<Checked>,
    /// The lease of the request to lock clients out. Renewed before each try to pause, it ends before that pause.
    lease: OnceLock<Lease>,
    /// The target's WAL position from which changes are replicated back after the switch. Set by the step `drain`.
    start: OnceLock<Lsn>,
    /// The cluster that was seen to admit clients after they were locked out. Set by the step `open`, or by the undo.
    serving: OnceLock<ClusterView>,
}

impl<'u> Switch<'u> {
    pub fn new(upgrader: &'u Upgrader, to: Side) -> Self {
        let (checked, lease, start, serving) = Default::default();
        Self { upgrader, to, stale: Vec::new(), checked, lease, start, serving }
    }
}

#[tonic::async_trait]
impl Table for Switch<'_> {
    fn operation(&self) -> Operation {
        Operation::UPGRADE_SWITCH
    }

    /// The steps of a switch. If the process dies before `commit`, the source admits clients again. If it dies later,
    /// the supervises open the target, and the proxies follow. Either way clients continue when their pause expires.
    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>> {
        let (options, budget) = (&run.options, self.upgrader.held_limit());
        vec![
            steps::lock(run, self),
            checks(run, self),
            prepare(run, self.announce(run)),
            steps::pause(run, self),
            Step::new(commit::FENCE, budget, self.fence(run))
                .on_timeout(Busy)
                .undo(options.pause_expiry + SLACK, self.undo_fence(run)),
            Step::new("drain", budget, self.drain()).on_timeout(Busy),
            Step::new("commit", options.health_check_timeout, self.commit(run)),
            Step::new("open", options.pause_expiry + SLACK, self.await_open(run)),
            steps::follow(run, async {}),
            steps::resume(run),
        ]
    }

    async fn check(&self, run: &Run) -> Result<(), StepError> {
        let checked = self.upgrader.check_both(run, Some(self.to)).await?;
        let version = |side| checked.upgrade.cluster(side).map(|it| it.version);
        run.facts.lock().versions = version(self.to.other()).zip(version(self.to));
        self.upgrader
            .add(self.stale.iter().map(|it| it.clone().matters_if(checked.upgrade.has_safeguards)));
        self.checked.get_or_init(|| checked);
        run.passed()
    }

    async fn before_pause(&self, run: &Run) -> Result<(), StepError> {
        let checked = earlier(&self.checked)?;
        self.upgrader.in_time(checked.advance_transactions(prepare::SPARE_TRANSACTIONS)).await??;
        if let Some(lease) = self.lease.get() {
            return Ok(lease.renew().await?);
        }
        let lifetime = (run.options.pause_timeout + run.options.pause_expiry) / 2;
        let lease = Lease::grant(&run.store, lifetime).await?;
        self.lease.get_or_init(|| lease);
        Ok(())
    }

    /// Counts a stopped switch as done if clients use the target: after the commit, the undo completes the switch.
    fn conclude(&self, run: &Run, outcome: &mut pipeline::Outcome) {
        let both = self.serving.get().zip(self.checked.get());
        let has_moved =
            both.is_some_and(|(now, it)| now.system_identifier == it.target.system_identifier);
        // If the lock is all that is left, the driver tries again to release it.
        if has_moved && outcome.leftovers.len() <= usize::from(run.lock.is_taken()) {
            outcome.leftovers.clear();
            outcome.stopped = None;
        }
    }

    /// Keeps the lock for a moment, because clients wait until PgBouncer has logged in for them. Two things would compete with
    /// that: replication turns round when the lock is free, and Postgres cleans up after sessions that have read all sequences.
    async fn afterwards(&self, run: &Run) -> Result<(), StepError> {
        let settle = async {
            if run.lock.update("settle", 0).await.is_ok() {
                run.interrupted().await;
            }
        };
        timeout(SETTLE, settle).await.or(Ok(()))
    }
}

/// The step `checks`, with time to compare both clusters. It needs the lock.
pub(super) fn checks<'a>(run: &'a Run, table: &'a dyn Table) -> Step<'a> {
    steps::checks(run, table).limited_by(|| CHECKS)
}

/// Builds the step `prepare`, which awaits `work` while clients are not held yet.
pub(super) fn prepare<'a>(
    run: &'a Run,
    work: impl Future<Output = Result<(), StepError>> + Send + 'a,
) -> Step<'a> {
    let limit = 2 * run.options.prepare_timeout + SLACK;
    steps::noted(run, Duration::ZERO, Step::new(Stage::Prepare.name(), limit, work))
}
