//! A planned failover of the cluster that is kept in memory.

use std::{sync::Arc, time::Duration};

use pgcm::{
    exit::Exit,
    model::{
        attempt::LOCK,
        finding::{ReportedFinding, Severity},
    },
    operation::{
        context::Context,
        driver::report::Report,
        failover,
        options::OperationOptions,
        progress::{Event, Progress},
    },
    store::Store,
};
use pgcm_system::log::discard;
use pgcm_testing::ends;
use tokio_util::sync::CancellationToken;

use super::{
    NEVER, certificates,
    etcd::{EtcdServer, start_etcd},
    fake_cluster::{FakeCluster, Judged},
};

/// No limit is reached. A test whose subject is a limit sets that limit.
pub fn options(holder: &str) -> OperationOptions {
    OperationOptions {
        manager: pgcm::config::Manager::Pacemaker,
        lender: None,
        holder: holder.to_owned(),
        endpoints: Vec::new(),
        target: None,
        dry_run: false,
        overrides: Vec::new(),
        expected_agents: Vec::new(),
        attempts: 1,
        attempt_backoff: Duration::from_millis(100),
        terminate_after: None,
        max_wait: None,
        drain_timeout: Duration::ZERO,
        drain_budget: None,
        disconnect_sessions: Vec::new(),
        health_check_timeout: NEVER / 4,
        lock_timeout: Duration::ZERO,
        lock_lease: NEVER,
        prepare_timeout: NEVER / 4,
        warm_timeout: NEVER / 4,
        pause_timeout: NEVER / 4,
        pause_expiry: NEVER,
        synchronous_wait: NEVER / 4,
        resume_timeout: NEVER / 4,
        move_timeout: NEVER / 4,
        verify_timeout: NEVER / 4,
        watch_interval: Duration::from_millis(20),
        constraint_lifetime: NEVER,
    }
}

/// A failover to its end.
pub async fn run(etcd: &Arc<Store>, options: OperationOptions) -> Report {
    let stop = CancellationToken::new();
    run_until(etcd, options, stop).await
}

/// A failover that ends when `stop` is set.
pub async fn run_until(
    etcd: &Arc<Store>,
    options: OperationOptions,
    stop: CancellationToken,
) -> Report {
    run_seeing(etcd, options, stop, |_| {}).await
}

struct Seeing<F>(F);

impl<F: Fn(&Event<'_>) + Send + Sync> Progress for Seeing<F> {
    fn report(&self, event: &Event<'_>) {
        self.0(event);
    }
}

/// The same. The failover goes on only when `see` has seen each event.
pub async fn run_seeing(
    etcd: &Arc<Store>,
    options: OperationOptions,
    stop: CancellationToken,
    see: impl Fn(&Event<'_>) + Send + Sync + 'static,
) -> Report {
    ends("the failover", failover::run(&Context { stop, ..seeing(context(etcd, options), see) }))
        .await
}

/// What an operation of the machine ops needs.
pub fn context(store: &Arc<Store>, options: OperationOptions) -> Context {
    Context::new(options, store.clone(), certificates::of("ops"), discard())
}

/// The operation goes on only when `see` has seen each event.
pub fn seeing(context: Context, see: impl Fn(&Event<'_>) + Send + Sync + 'static) -> Context {
    Context { progress: Arc::new(Seeing(see)), ..context }
}

/// A cluster of agents in memory, beside a real etcd.
pub async fn start() -> (EtcdServer, Arc<Store>, Judged) {
    let process = start_etcd().await;
    let etcd = process.client();
    let cluster = FakeCluster::start(etcd.clone()).await;
    (process, etcd, cluster)
}

pub async fn is_locked(etcd: &Store) -> bool {
    etcd.get(LOCK).await.expect("etcd answers").is_some()
}

/// The words of the finding that `check` made.
pub fn told(report: &Report, check: &str, severity: Severity) -> String {
    let of = |found: &&ReportedFinding| {
        (found.finding.check.name(), found.finding.severity) == (check, severity)
    };
    let found = report.findings.iter().find(of);
    found.unwrap_or_else(|| panic!("{check} in {report}")).finding.to_string()
}

/// Runs a failover that must be refused. Returns the words with which `check` has refused it.
pub async fn refusal(etcd: &Arc<Store>, options: OperationOptions, check: &str) -> String {
    let report = run(etcd, options).await;
    assert_eq!(report.exit, Exit::Refused, "{report}");
    told(&report, check, Severity::Refuse)
}
