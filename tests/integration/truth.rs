//! The report of a planned failover says what clients felt, and only what matters to the move refuses it.

use crate::support;

use std::time::Duration;

use pgcm::{
    exit::Exit,
    model::{
        cluster::{CLUSTER, ClusterView},
        finding::Severity::{Refuse, Warn},
    },
    operation::{options::OperationOptions, progress::Event},
};
use pgcm_postgres::standby::Standby;
use pgcm_system::span::millis;
use pgcm_testing::Says;
use support::{
    etcd::put,
    eventually,
    failover::{is_locked, options, run, run_seeing, start, told},
    fake_cluster::Fault,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn with_patroni_clients_wait_until_their_commits_are_on_a_standby() {
    let (_process, etcd, cluster) = start().await;
    cluster.has_patroni();
    cluster.fault("copied", Fault::Waits);
    let standby_comes = async {
        cluster.is_called("pg02/supervise copied", 1).await;
        assert_eq!((cluster.primary().as_str(), cluster.paused().len()), ("pg02", 3));
        cluster.heal();
    };
    let (report, ()) = tokio::join!(run(&etcd, options("one")), standby_comes);
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(cluster.place("pg02/supervise copied") < cluster.place("app01/proxy resume"));

    cluster.fault("copied", Fault::Hang);
    let brief = OperationOptions { synchronous_wait: Duration::from_millis(50), ..options("two") };
    let report = run(&etcd, brief).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(
        report.to_string().says("clients continued although pg01 may have had too few"),
        "{report}"
    );
    let never = OperationOptions { synchronous_wait: Duration::ZERO, ..options("three") };
    assert!(!run(&etcd, never).await.to_string().contains("clients continued although"));
}

#[tokio::test]
async fn the_wait_of_commits_for_a_standby_counts_as_the_wait_of_clients() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("commits", Fault::Waits);
    let standby_comes = async {
        cluster.is_called("pg02/supervise commits", 1).await;
        let asked = Instant::now();
        cluster.is_called("pg01/supervise unmigrate", 1).await;
        assert_eq!(cluster.paused(), [""; 0]);
        let waited = asked.elapsed();
        cluster.heal();
        waited
    };
    // The standby is published only when it is there.
    cluster.fault("unmigrate", Fault::Waits);
    let (report, waited) = tokio::join!(run(&etcd, options("one")), standby_comes);
    assert!(report.clients_held_ms >= Some(millis(waited)), "{waited:?} {report}");
    eventually("the lock is free", async || !is_locked(&etcd).await).await;
}

#[tokio::test]
async fn a_refusal_after_an_attempt_that_held_clients_does_not_say_that_nothing_was_touched() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("pause", Fault::Fail);
    let (stop, shared) = (CancellationToken::new(), cluster.shared());
    let twice = OperationOptions { attempts: 2, ..options("one") };
    let report = run_seeing(&etcd, twice, stop, move |event| {
        if matches!(event, Event::Again { .. }) {
            shared.refuse("pg01/supervise", "open-transactions");
        }
    });
    let report = report.await.to_string();
    let headline = "checks failed; the primary did not move; earlier attempts held clients for ";
    assert!(report.says(headline), "{report}");
}

#[tokio::test]
async fn a_target_is_found_in_any_case_and_an_unknown_one_is_refused_once() {
    let (_process, etcd, _cluster) = start().await;
    let to = |target: &str| OperationOptions { target: Some(target.to_owned()), ..options(target) };
    let report = run(&etcd, to("pg09")).await;
    assert_eq!(report.findings.iter().filter(|found| found.refuses()).count(), 1, "{report}");
    let report = run(&etcd, to("PG02")).await;
    assert_eq!(report.new_primary.map(|it| it.name).as_deref(), Some("pg02"));
}

#[tokio::test]
async fn a_node_that_takes_no_part_does_not_refuse_the_move() {
    let (_process, etcd, cluster) = start().await;
    let mut view: ClusterView =
        serde_json::from_str(&etcd.get(CLUSTER).await.unwrap().unwrap().value).unwrap();
    // The machine has a proxy, which holds its clients, and no supervise.
    let third = |name: &str| Standby {
        name: name.to_owned(),
        sync_state: "async".to_owned(),
        ..view.standbys[0].clone()
    };
    let (with_proxy, without) = (third("app01"), third("pg03"));
    let mut dry_run = async |standby| {
        view.standbys.push(standby);
        put(&etcd, CLUSTER, &serde_json::to_string(&view).unwrap()).await;
        let expected_agents = vec!["app01/supervise".to_owned()];
        run(&etcd, OperationOptions { dry_run: true, expected_agents, ..options("one") }).await
    };
    let report = dry_run(with_proxy).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(told(&report, "agent-missing", Warn).says("of app01"));
    // The other nodes have PgBouncers, and nobody would hold the clients of this one's.
    assert!(told(&dry_run(without).await, "agent-missing", Refuse).says("of pg03"));
    assert_eq!(cluster.changes(), [""; 0]);
}
