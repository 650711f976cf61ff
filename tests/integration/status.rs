//! `pgcm status --watch` and `--check` as a user runs them, against a real etcd.

use crate::support;

use std::{fs, path::Path, sync::Arc};

use nix::sys::signal::Signal;
use pgcm::model::cluster::{CLUSTER, ClusterView};
use pgcm_testing::Says;

use support::{
    etcd::{EtcdServer, delete, put, start_etcd, start_etcd_with},
    eventually,
    fake_cluster::{FakeCluster, Fault, Judged},
    free_port,
    pgcm::Pgcm,
    process::Process,
};

async fn setup() -> (EtcdServer, Pgcm, Judged) {
    let server = start_etcd().await;
    let pgcm = Pgcm::new(&server);
    let cluster = FakeCluster::start(server.client()).await;
    (server, pgcm, cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_answers_by_its_exit_code() {
    let mut server = start_etcd().await;
    let pgcm = Pgcm::new(&server);
    let (status, stdout, _) = pgcm.ask(&["status", "--check", "cluster"]);
    assert_eq!(status, 4, "{stdout}");
    let cluster = FakeCluster::start(server.client()).await;
    cluster.publish_address().await;
    let asked = |args: &[&str], expected: i32, words: &str| {
        let (status, stdout, stderr) = pgcm.ask(&[&["status", "--check"], args].concat());
        assert_eq!(status, expected, "{args:?}: {stdout}{stderr}");
        assert!(stdout.says(words), "{args:?}: {stdout}");
    };
    asked(&["primary"], 0, "yes: pg01 is the primary on timeline 1");
    asked(&["writable"], 0, "yes: pg01 is the primary on timeline 1");
    asked(&["primary", "--node", "pg02"], 4, "no: pg01 is the primary, not pg02");
    asked(&["standby", "--node", "pg02"], 0, "yes: pg02 streams from pg01 (sync)");
    asked(
        &["standby", "--output", "json"],
        4,
        "{\"reason\":\"pg01 is the primary\",\"yes\":false}",
    );
    asked(&["cluster"], 0, "yes: no problem is known");
    cluster.fault("pg02/supervise health", Fault::Fail);
    asked(&["cluster"], 4, "no: supervise on pg02 is failed");
    asked(&["standby", "--node", "pg02"], 4, "no: the supervise of pg02 does not answer");
    cluster.heal();
    delete(&server.client(), "/agents/app01/proxy").await;
    asked(&["cluster"], 4, "no: app01/proxy is expected (failover.expected-agents)");
    server.stop();
    let (status, _, stderr) = pgcm.ask(&["status", "--check", "primary"]);
    assert_eq!(status, 3, "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_dead_primary_left_in_etcd_is_no_cluster_without_a_problem() {
    let server = start_etcd().await;
    let (etcd, pgcm) = (server.client(), Pgcm::new(&server));
    let _cluster = FakeCluster::start(Arc::clone(&etcd)).await;
    let answer = || {
        let (status, stdout, stderr) = pgcm.ask(&["status", "--check", "cluster"]);
        (status, stdout + &stderr)
    };
    assert_eq!(answer().0, 0, "{}", answer().1);
    let entry = etcd.get(CLUSTER).await.expect("etcd").expect("published");
    let mut view: ClusterView = serde_json::from_str(&entry.value).expect("a view");
    "2026-01-01T00:00:00Z".clone_into(&mut view.observed_at);
    put(&etcd, CLUSTER, &serde_json::to_string(&view).expect("JSON")).await;
    let (status, words) = answer();
    assert_eq!(status, 4, "{words}");
    let old = "no: the published state is from 2026-01-01T00:00:00Z, ";
    assert!(words.contains(old), "{words}");
    assert!(words.says("and pg01 may not be the primary any more"), "{words}");
    put(&etcd, CLUSTER, &entry.value).await;
    assert_eq!(answer().0, 0, "{}", answer().1);
    delete(&etcd, "/agents/pg02/supervise").await;
    let (status, words) = answer();
    assert_eq!(status, 4, "{words}");
    assert!(words.says("no `pgcm supervise` of pg02 was found"), "{words}");
}

#[tokio::test(flavor = "multi_thread")]
async fn why_a_failover_was_put_back_is_in_its_report_the_status_and_the_history() {
    let (_server, pgcm, cluster) = setup().await;
    cluster.fault("migrate", Fault::Fail);
    for (command, expected) in [("failover", 6), ("status", 0), ("history", 0)] {
        let (status, stdout, stderr) = pgcm.ask(&[command]);
        assert_eq!(status, expected, "{command}: {stdout}{stderr}");
        assert!(stdout.says("told to fail"), "{command}: {stdout}{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_etcd_that_is_lost_is_told() {
    let (_server, pgcm, _cluster) = setup().await;
    let failover = || pgcm.ask(&["failover", "--dry-run", "--output", "json"]);
    assert_eq!(pgcm.ask(&["status", "--check", "cluster"]).0, 0);
    let (status, report, _) = failover();
    assert_eq!((status, report.contains("etcd-members")), (0, false), "{report}");

    let lost = format!("http://127.0.0.1:{}", free_port());
    pgcm.knows_member(&lost);
    let told = format!("a member of etcd does not work ({lost}: ");
    for args in [&["status"][..], &["status", "--check", "cluster"]] {
        let (_, stdout, stderr) = pgcm.ask(args);
        assert!(stdout.contains(&told), "{args:?}: {stdout}{stderr}");
    }
    assert_eq!(pgcm.ask(&["status", "--check", "cluster"]).0, 4);
    let (status, report, stderr) = failover();
    assert_eq!(status, 0, "{report}{stderr}");
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    let findings = report["findings"].as_array().expect("findings");
    let found = findings.iter().find(|found| found["check"] == "etcd-members").expect("found");
    assert_eq!(found["severity"], "warn", "{found}");
    assert!(found["message"].as_str().expect("words").contains(&told), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_that_fills_up_is_told_long_before_it_is_full() {
    // Each write goes to the database at once. Otherwise its size would grow in steps that depend on the disk's speed.
    let server =
        start_etcd_with(&["--quota-backend-bytes", "134217728", "--backend-batch-limit", "1"])
            .await;
    let pgcm = Pgcm::new(&server);
    pgcm.etcd_setting("quota-mb = 128");
    let _cluster = FakeCluster::start(server.client()).await;
    let problems = || {
        let (_, stdout, stderr) = pgcm.ask(&["failover", "--dry-run"]);
        stdout + &pgcm.ask(&["status"]).1 + &stderr
    };
    let told = problems();
    assert!(!told.contains("the database of the etcd member"), "{told}");
    let mut etcd = etcd_client::Client::connect([server.url()], None).await.expect("etcd");
    let value = vec![b'x'; 1 << 20];
    let mut full = false;
    // etcd needs more space than the values have, so it is asked.
    for (mb, words) in [(98, "it accepts no more writes"), (150, "etcd is full (alarm NOSPACE)")] {
        while !full && etcd.status().await.expect("a size").db_size() < mb << 20 {
            full = etcd.put("/other", value.clone(), None).await.is_err();
        }
        let told = problems();
        assert_eq!(told.matches(words).count(), 2, "{words}: {told}");
    }
    assert!(full);
    assert_eq!(pgcm.ask(&["failover", "--dry-run"]).0, 4);
    // What docs/guides/maintenance.md says.
    let revision = etcd.get("/other", None).await.expect("read").header().expect("one").revision();
    for command in [&format!("compact {revision}"), "defrag --cluster", "alarm disarm"] {
        server.etcdctl(command);
    }
    let told = problems();
    assert!(!told.contains("etcd is full") && !told.contains("no more writes"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_that_refuses_leaves_the_answer_unknown() {
    let (server, pgcm, _cluster) = setup().await;
    let mut root = etcd_client::Client::connect([server.url()], None).await.expect("etcd");
    root.user_add("root", "right", None).await.expect("a user");
    root.role_add("root").await.expect("a role");
    root.user_grant_role("root", "root").await.expect("granted");
    root.auth_enable().await.expect("enabled");
    for (password, expected) in [("wrong", 3), ("right", 0)] {
        pgcm.log_in("root", password);
        for args in [&["status"][..], &["status", "--check", "cluster"], &["history"]] {
            let (status, stdout, stderr) = pgcm.ask(args);
            assert_eq!(status, expected, "{password}, {args:?}: {stdout}{stderr}");
            assert_eq!(stderr.contains("etcd refused"), expected == 3, "{password}: {stderr}");
        }
    }
}

/// `pgcm status --watch`, which prints into a file.
fn watch(pgcm: &Pgcm, more: &[&str]) -> Process {
    let config = pgcm.path("config.toml");
    let args = [&["--config-file", config.to_str().expect("UTF-8"), "status", "--watch"], more];
    let program = Path::new(env!("CARGO_BIN_EXE_pgcm"));
    Process::start(program, &args.concat(), &pgcm.path("shown"), false)
}

/// Waits until the watch has printed all of `words`, in this order.
async fn shows(pgcm: &Pgcm, words: &[&str]) {
    eventually(&format!("the watch shows {words:?}"), async || {
        let shown = fs::read_to_string(pgcm.path("shown")).expect("readable");
        words.iter().try_fold(&*shown, |rest, words| Some(rest.split_once(words)?.1)).is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_shows_a_change_at_once_and_ends_on_ctrl_c() {
    let (_server, pgcm, cluster) = setup().await;
    let watch = watch(&pgcm, &["--output", "json"]);
    shows(&pgcm, &["\"primary\":{\"name\":\"pg01\""]).await;
    cluster.move_primary("pg02").await;
    shows(&pgcm, &["\"primary\":{\"name\":\"pg02\""]).await;
    watch.signal(Signal::SIGINT);
    watch.finish("the watch");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_outlives_an_outage_of_etcd() {
    let mut server = start_etcd().await;
    let pgcm = Pgcm::new(&server);
    let watch = watch(&pgcm, &[]);
    server.stop();
    shows(&pgcm, &["etcd does not answer"]).await;
    server.start().await;
    shows(&pgcm, &["etcd does not answer", "Primary   none published"]).await;
    watch.signal(Signal::SIGINT);
    watch.finish("the watch");
}

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_disagree_are_named() {
    let (_server, pgcm, cluster) = setup().await;
    assert_eq!(pgcm.ask(&["status", "--check", "cluster"]).0, 0);
    cluster.clock_is_ahead("pg02", 69_000);
    let (status, stdout, _) = pgcm.ask(&["status", "--check", "cluster"]);
    assert_eq!(status, 4, "{stdout}");
    assert!(stdout.says("no: the clock of pg02 is 6"), "{stdout}");
}
