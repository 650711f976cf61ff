//! A planned failover of the cluster that is kept in memory.

use std::{sync::Arc, time::Duration};

use pgcm::{
    model::{
        attempt::LOCK,
        finding::{Found, Severity},
    },
    operation::{
        failover::{self, FailoverOptions, report::Report},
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
pub fn options(holder: &str) -> FailoverOptions {
    FailoverOptions {
        manager: pgcm::config::Manager::Pacemaker,
        lender: None,
        holder: holder.to_owned(),
        endpoints: Vec::new(),
        way: failover::Way::Move,
        target: None,
        leaves: None,
        dry_run: false,
        overrides: Vec::new(),
        expected_agents: Vec::new(),
        attempts: 1,
        attempt_backoff: Duration::from_millis(100),
        terminate_after: None,
        drain_timeout: Duration::ZERO,
        drain_budget: None,
        disconnect_sessions: Vec::new(),
        health_check_timeout: NEVER / 4,
        lock_timeout: Duration::ZERO,
        lock_lease: NEVER,
        prepare_timeout: NEVER / 4,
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
pub async fn run(etcd: &Arc<Store>, options: FailoverOptions) -> Report {
    let stop = CancellationToken::new();
    run_until(etcd, options, stop).await
}

/// A failover that ends when `stop` is set.
pub async fn run_until(
    etcd: &Arc<Store>,
    options: FailoverOptions,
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
    options: FailoverOptions,
    stop: CancellationToken,
    see: impl Fn(&Event<'_>) + Send + Sync + 'static,
) -> Report {
    let (etcd, certificates) = (etcd.clone(), certificates::of("ops"));
    let failover =
        failover::run(options, etcd, certificates, Arc::new(Seeing(see)), stop, discard());
    ends("the failover", Box::pin(failover)).await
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
    let of =
        |found: &&Found| (found.finding.check.name(), found.finding.severity) == (check, severity);
    let found = report.findings.iter().find(of);
    found.unwrap_or_else(|| panic!("{check} in {report}")).finding.to_string()
}
