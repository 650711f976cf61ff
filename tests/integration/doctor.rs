//! `pgcm doctor` as a user runs it, against a real etcd.

use crate::support;

use std::fs;

use pgcm::tls::issue::Wish;
use pgcm_testing::Says;
use support::{
    certificates::{self, cluster_ca, signed, wish},
    etcd::{EtcdServer, put, start_etcd},
    fake_cluster::FakeCluster,
    pgcm::Pgcm,
};

/// pgcm on a machine that has no PgBouncer, and whose name leads nowhere.
fn configured(server: &EtcdServer) -> Pgcm {
    let pgcm = Pgcm::new(server);
    pgcm.set("[proxy]\ntemplates = [{ source = \"/none\", target = \"/none.ini\" }]");
    pgcm.set("[node]\naddress = \"10.0.0.1\"");
    pgcm
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_names_each_cause_once_with_its_remedy() {
    let mut server = start_etcd().await;
    let pgcm = configured(&server);
    let doctor = |expected: i32| {
        let (status, stdout, stderr) = pgcm.ask(&["doctor"]);
        assert_eq!(status, expected, "{stdout}{stderr}");
        stdout
    };
    let told = doctor(4);
    let start =
        "for pgcm-supervise on every Postgres node, and for pgcm-proxy on every machine with a";
    assert!(told.contains(start), "{told}");
    assert!(told.says("\nnot checked: the agents and the cluster. Go on in this"), "{told}");

    let cluster = FakeCluster::start(server.client()).await;
    assert_eq!(doctor(0), "nothing found\n");
    cluster.clock_is_ahead("pg02", 69_000);
    for agent in ["pg01/proxy", "pg02/proxy"] {
        cluster.degrade(agent, "etcd");
    }
    let told = doctor(4);
    let lines: Vec<_> = told.lines().collect();
    let [clocks, hint, health, _] = lines[..] else { panic!("{told}") };
    assert!(clocks.contains("pg02") && clocks.ends_with(" [clocks]"), "{clocks}");
    assert!(hint.starts_with("  hint: ") && hint.says("chronyc makestep"), "{hint}");
    assert!(health.starts_with("warning: pg01/proxy, pg02/proxy: etcd: told to be"), "{health}");
    let (status, json, _) = pgcm.ask(&["doctor", "--output", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(status, 4, "{json}");
    assert_eq!(json["findings"][0]["check"], "clocks");
    assert_eq!(json["findings"][1]["by"], serde_json::json!(["pg01/proxy", "pg02/proxy"]));

    server.stop();
    let told = doctor(3);
    assert_eq!(told.matches("no etcd member answered").count(), 1, "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_that_keeps_all_old_values_is_named() {
    let server = start_etcd().await;
    let (pgcm, etcd) = (configured(&server), server.client());
    let old = serde_json::json!({
        "primary": {"name": "pg01", "address": "127.0.0.1", "timeline": 1}, "standbys": [],
        "quorum": true, "system_identifier": "7", "observed_at": "2001-01-01T00:00:00Z",
    });
    put(&etcd, "/cluster", &old.to_string()).await;
    let _cluster = FakeCluster::start(etcd.clone()).await;
    let (status, told, _) = pgcm.ask(&["doctor"]);
    assert_eq!(status, 4, "{told}");
    assert!(
        told.starts_with("warning: etcd still has the values of 2001-01-01T00:00:00Z"),
        "{told}"
    );

    let revision =
        etcd.get("/cluster").await.expect("etcd answers").expect("published").mod_revision;
    server.etcdctl(&format!("compact {revision}"));
    let (_, told, _) = pgcm.ask(&["doctor"]);
    assert_eq!(told, "nothing found\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_list_of_agents_is_named_with_the_list_to_enter() {
    let server = start_etcd().await;
    let pgcm = configured(&server);
    let _cluster = FakeCluster::start(server.client()).await;
    let config = pgcm.path("config.toml");
    let text = fs::read_to_string(&config).expect("readable");
    let lines = text.lines().filter(|line| !line.starts_with("expected-agents"));
    let text = lines.collect::<Vec<_>>().join("\n");
    fs::write(&config, &text).expect("writable");
    let (status, told, _) = pgcm.ask(&["doctor"]);
    assert_eq!(status, 4, "{told}");
    assert!(told.lines().next().is_some_and(|it| it.ends_with("[agent-expected]")), "{told}");
    let list = told[told.find("expected-agents = ").expect("a list")..].trim_end();
    let all = ["app01/proxy", "pg01/proxy", "pg01/supervise", "pg02/proxy", "pg02/supervise"];
    assert_eq!(list, format!("expected-agents = {all:?}"));

    let text = text.replace("[failover]", &format!("[failover]\n{list}"));
    fs::write(&config, text).expect("writable");
    assert_eq!(pgcm.ask(&["doctor"]).1, "nothing found\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_must_not_call_agents_says_so_once() {
    let server = start_etcd().await;
    let pgcm = configured(&server);
    let cluster = FakeCluster::start(server.client()).await;
    cluster.publish_address().await;
    let own = signed(cluster_ca(), &Wish { may_call: false, ..wish("pg01") });
    certificates::write(&pgcm.path("."), cluster_ca(), &own);
    for (args, expected) in
        [(&["doctor"][..], 0), (&["status"][..], 0), (&["failover", "--dry-run"][..], 2)]
    {
        let (status, stdout, stderr) = pgcm.ask(args);
        let told = stdout + &stderr;
        assert_eq!(status, expected, "{args:?}: {told}");
        let reason = "the certificate of this machine was created with --server-only";
        assert_eq!(told.matches(reason).count(), 1, "{args:?}: {told}");
        assert!(told.contains("on a Postgres node") && !told.contains("start it"), "{told}");
    }
    let (_, told, _) = pgcm.ask(&["status"]);
    assert!(told.contains("supervise  ? of 2") && told.contains("proxy      ? of 3"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_safeguard_that_is_off_is_suggested_once_and_changes_no_exit_code() {
    let server = start_etcd().await;
    let cluster = FakeCluster::start(server.client()).await;
    for agent in ["pg01/proxy", "pg02/proxy"] {
        cluster.suggests(agent);
    }
    let (status, told, stderr) = configured(&server).ask(&["doctor"]);
    assert_eq!(status, 0, "{told}{stderr}");
    assert!(told.says("suggestion: pg01/proxy, pg02/proxy: it is off [safeguards]"), "{told}");
    assert_eq!(told.matches("switch it on").count(), 1, "{told}");
}
