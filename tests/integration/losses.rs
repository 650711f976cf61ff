//! What a planned failover would end or empty is named before it happens, and afterwards.

use crate::support;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pgcm::{
    cli::text::{history::page, page::Terminal},
    exit::Exit,
    model::{
        finding::Severity::{Refuse, Warn},
        inventory::{Connections, Inventory},
    },
    operation::{options::OperationOptions, progress::Event},
    store::{Put, history},
};
use pgcm_postgres::{
    observer::{Session, Slot},
    terminated::Backend,
};
use pgcm_system::span::millis;
use pgcm_testing::Says;
use support::{
    NEVER,
    failover::{options, run, run_seeing, start, told},
    fake_cluster::Judged,
};
use tokio_util::sync::CancellationToken;

fn session(pid: i32, application: &str, transaction: Option<Duration>) -> Session {
    let (database, application) = ("app".to_owned(), application.to_owned());
    let is_backup = application.starts_with("pg");
    let (transaction_ms, age_ms) = (transaction.map(millis), millis(NEVER));
    Session { pid, database, application, transaction_ms, is_backup, age_ms, ..Session::default() }
}

/// The primary has these `sessions`. The one with PID 1 is of a PgBouncer.
fn have(cluster: &Judged, sessions: Vec<Session>) {
    let servers = vec![Backend { pid: 1, port: 5000 }];
    let connections = Some(Connections { servers, ..Connections::default() });
    for agent in ["app01/proxy", "pg01/proxy", "pg02/proxy"] {
        cluster.has(agent, Inventory { connections: connections.clone(), ..Inventory::default() });
    }
    cluster.has("pg01/supervise", Inventory { sessions, ..Inventory::default() });
}

#[tokio::test]
async fn direct_sessions_and_backups_are_named_before_the_pause_and_in_the_history() {
    let (_process, etcd, cluster) = start().await;
    have(
        &cluster,
        vec![session(1, "shop", None), session(2, "monitor", None), session(3, "pgBackRest", None)],
    );
    let (stop, named, shared) =
        (CancellationToken::new(), Arc::new(Mutex::new(Vec::new())), cluster.shared());
    let seen = Arc::clone(&named);
    let report = run_seeing(&etcd, options("one"), stop, move |event| {
        if let Event::Loss { found } = event {
            seen.lock()
                .unwrap()
                .push((found.finding.check.name().to_owned(), shared.changes().len()));
        }
    });
    let report = report.await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert_eq!(
        *named.lock().unwrap(),
        [("backups".to_owned(), 0), ("direct-sessions".to_owned(), 0)]
    );
    let direct = told(&report, "direct-sessions", Warn);
    assert!(direct.contains("PID 2 (") && !direct.contains("PID 1 ("), "{direct}");
    let history = page(&history::read(&etcd).await.unwrap().1, Terminal::PIPE).text;
    assert!(
        history.contains(&direct) && history.contains(&told(&report, "backups", Warn)),
        "{history}"
    );
}

#[tokio::test]
async fn a_dump_refuses_for_the_right_reason_and_only_an_override_ends_it() {
    let (_process, etcd, cluster) = start().await;
    have(&cluster, vec![session(2, "pg_dump", Some(NEVER))]);
    cluster.refuse("pg01/supervise", "open-transactions");
    let dry = OperationOptions { dry_run: true, ..options("one") };
    let terminate_after = Some(Duration::from_secs(1));
    let report = run(&etcd, OperationOptions { terminate_after, ..dry.clone() }).await;
    assert_eq!(report.exit, Exit::Refused, "{report}");
    assert!(told(&report, "direct-sessions", Refuse).contains("pg_dump"));
    assert!(
        report.findings.iter().all(|it| it.finding.check.name() != "open-transactions"),
        "{report}"
    );
    for name in ["direct-sessions", "open-transactions"] {
        let report =
            run(&etcd, OperationOptions { overrides: vec![name.to_owned()], ..dry.clone() }).await;
        assert_eq!(report.exit, Exit::Done, "{report}");
    }
}

#[tokio::test]
async fn a_logical_slot_counts_only_if_the_target_has_it() {
    let (_process, etcd, cluster) = start().await;
    let feed = Inventory {
        slots: vec![Slot { name: "feed".to_owned(), ..Slot::default() }],
        ..Inventory::default()
    };
    cluster.has("pg01/supervise", feed.clone());
    cluster.refuse("pg01/supervise", "logical-replication");
    let report = run(&etcd, options("one")).await;
    told(&report, "logical-replication", Refuse);
    assert!(
        told(&report, "logical-slots", Refuse)
            .starts_with("pg02 has no usable copy of the logical slots feed")
    );
    cluster.has("pg02/supervise", feed);
    assert_eq!(run(&etcd, options("two")).await.exit, Exit::Done);
}

#[tokio::test]
async fn the_prefix_of_patroni_is_refused_as_the_namespace_and_its_key_stays() {
    let (_process, etcd, cluster) = start().await;
    let put = |key: &str| Put::new(key, "{}");
    etcd.put_if(&[], &["/initialize", "/config", "/failover"].map(put)).await.unwrap();
    let report = run(&etcd, options("one")).await;
    assert_eq!((report.exit, cluster.calls()), (Exit::Refused, Vec::new()));
    assert!(told(&report, "namespace", Refuse).says("set it to /postgres/pgcm "));
}

#[tokio::test]
async fn a_physical_slot_and_a_load_balancer_that_will_not_follow_are_named() {
    let (_process, etcd, cluster) = start().await;
    have(&cluster, Vec::new());
    let slots = vec![Slot { name: "barman".to_owned(), is_physical: true, ..Slot::default() }];
    cluster.has("pg01/supervise", Inventory { slots, ..Inventory::default() });
    let connections = Some(Connections { client_ports: vec![40_000], ..Connections::default() });
    cluster.has("pg01/proxy", Inventory { connections, ..Inventory::default() });
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(told(&report, "physical-slots", Warn).contains("barman"));
    assert!(told(&report, "load-balancer", Warn).says("only the one on pg01"));
}

#[tokio::test]
async fn a_role_that_could_not_log_in_again_refuses_only_for_a_pgbouncer() {
    let (_process, etcd, cluster) = start().await;
    for (pid, exit) in [(1, Exit::Refused), (2, Exit::Done)] {
        have(&cluster, vec![Session { is_barred: true, ..session(pid, "shop", None) }]);
        let report = run(&etcd, OperationOptions { dry_run: true, ..options("one") }).await;
        assert_eq!(report.exit, exit, "{report}");
        assert_eq!(
            report.findings.iter().any(|it| it.finding.check.name() == "pgbouncer-login"),
            pid == 1
        );
    }
}
