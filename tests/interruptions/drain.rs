//! Failovers next to clients that a single pause would wait for.

use nix::sys::signal::Signal;
use pgcm_testing::{Says, ends, equal, eventually};
use serde_json::Value;
use tokio_postgres::Client;

use crate::{
    coordinator::Coordinator,
    stage::Stage,
    support::postgres::{connect, value},
    writers::Writers,
};

/// A try is long enough for a busy machine.
const BUDGET: &str = "--drain-budget=3s";

async fn whole() -> Stage {
    let stage = Stage::start().await;
    stage.becomes_whole("before the failover").await;
    stage
}

/// A client of `database` on the application's machine, in a transaction that no try would outlast. Also its PID.
async fn long_transaction(stage: &Stage, database: &str) -> (Client, String) {
    let client = connect(stage.ports()[0], database).await.unwrap();
    client.simple_query("BEGIN; SELECT pg_sleep(1.1)").await.unwrap();
    let pid = value(&client, "SELECT pg_backend_pid()").await;
    (client, pid)
}

async fn report(mut coordinator: Coordinator, expected: i32) -> Value {
    let (status, report) = coordinator.ends().await;
    assert_eq!(status, expected, "{report}");
    serde_json::from_str(&report).unwrap()
}

/// The text of the finding of `check` that refuses.
fn refusal<'a>(report: &'a Value, check: &str) -> &'a str {
    let mut findings = report["findings"].as_array().unwrap().iter();
    let found = findings.find(|it| it["check"] == check && it["severity"] == "refuse");
    found.unwrap_or_else(|| panic!("{check} in {report}"))["message"].as_str().unwrap()
}

pub(crate) async fn are_held(stage: &Stage, expected: &[&str]) {
    let held = async || {
        let databases = stage.pgbouncers[0].databases().await;
        let names: Vec<_> =
            databases.into_iter().filter(|it| it.paused).map(|it| it.name).collect();
        equal(names.join(","), expected.join(","))
    };
    eventually("these databases are paused by name", held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_work_while_pgcm_waits_for_a_transaction_and_one_that_never_ends_is_named() {
    let stage = whole().await;
    let writers = Writers::start(&stage.ports(), "waits");
    let (client, _) = long_transaction(&stage, "app").await;
    let mut coordinator = stage.coordinator_with(&[BUDGET, "--drain-timeout=10m"]);
    ends("it waits", coordinator.log.shows("failover.drain.wait", None)).await;
    writers.all_commit("while it waits").await;
    client.simple_query("COMMIT").await.unwrap();
    assert_eq!(coordinator.ends().await.0, 0, "{}", stage.logs());
    stage.becomes_whole("after the failover").await;

    let (client, other) = long_transaction(&stage, "app").await;
    let report = report(stage.coordinator_with(&[BUDGET, "--drain-timeout=5s"]), 4).await;
    assert!(refusal(&report, "open-transactions").contains(&format!("PID {other} ")), "{report}");
    assert!(report["clients_held_ms"].is_null(), "{report}");
    client.simple_query("COMMIT").await.unwrap();
    assert_eq!(writers.stop().await.2, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_jobs_in_their_own_database_are_held_one_after_the_other() {
    let stage = whole().await;
    let writers = Writers::start(&stage.ports(), "jobs");
    let ((first, _), (second, _)) =
        tokio::join!(long_transaction(&stage, "batch"), long_transaction(&stage, "batch"));
    let coordinator = stage.coordinator_with(&[BUDGET]);
    are_held(&stage, &["batch"]).await;
    first.simple_query("COMMIT").await.unwrap();
    let next = tokio::spawn(async move { value(&first, "SELECT host(inet_server_addr())").await });
    writers.all_commit("while the second job works").await;
    assert!(!next.is_finished());
    second.simple_query("COMMIT").await.unwrap();
    assert_eq!(report(coordinator, 0).await["held_first"][0], "batch");
    assert_eq!(next.await.unwrap(), stage.director.node(stage.director.primary().unwrap()).address);
    are_held(&stage, &[]).await;
    assert_eq!(writers.stop().await.2, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_is_held_first_resumes_whatever_happens() {
    let mut stage = whole().await;
    let (_job, _) = long_transaction(&stage, "batch").await;
    let (proxy, flags) = (stage.place("app01/proxy"), [BUDGET, "--drain-timeout=10m"]);

    let mut coordinator = stage.coordinator_with(&flags);
    are_held(&stage, &["batch"]).await;
    let innocent = connect(stage.ports()[0], "batch").await.unwrap();
    assert_eq!(ends("another client is let through", value(&innocent, "SELECT 1")).await, "1");
    are_held(&stage, &["batch"]).await;
    coordinator.signal(Signal::SIGINT);
    assert_eq!(coordinator.ends().await.0, 6);
    are_held(&stage, &[]).await;

    let mut coordinator = stage.coordinator_with(&flags);
    are_held(&stage, &["batch"]).await;
    stage.kill_agent(proxy);
    stage.pgbouncers[0].command("PAUSE queue").await;
    stage.start_agent(proxy);
    // The operator's own pause stays.
    are_held(&stage, &["queue"]).await;
    stage.pgbouncers[0].command("RESUME queue").await;
    coordinator.signal(Signal::SIGINT);
    coordinator.ends().await;
    stage.becomes_whole("after the proxy was killed").await;

    let coordinator = stage.coordinator_with(&flags);
    are_held(&stage, &["batch"]).await;
    coordinator.signal(Signal::SIGKILL);
    are_held(&stage, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_needs_a_second_connection_gets_it() {
    let stage = whole().await;
    let writers = Writers::start(&stage.ports()[1..], "nested");
    let [outer, inner] = ["app", "batch"].map(|database| connect(stage.ports()[0], database));
    let (outer, inner) = (outer.await.unwrap(), inner.await.unwrap());
    // Nearly always it is in a young transaction that has yet to ask the other database.
    let application = tokio::spawn(async move {
        loop {
            outer.simple_query("BEGIN; SELECT pg_sleep(0.05)").await.unwrap();
            inner.simple_query("SELECT 1").await.unwrap();
            outer.simple_query("COMMIT").await.unwrap();
        }
    });
    report(stage.coordinator_with(&[BUDGET]), 0).await;
    writers.all_commit("after the failover").await;
    assert!(!application.is_finished(), "{:?}", application.await);
    assert_eq!(writers.stop().await.2, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_pool_is_disconnected_only_with_consent_and_when_it_is_idle() {
    let stage = whole().await;
    let writers = Writers::start(&stage.ports(), "sessions");
    let listener = connect(stage.ports()[0], "queue").await.unwrap();
    listener.simple_query("LISTEN jobs").await.unwrap();
    let (worker, pid) = long_transaction(&stage, "queue").await;
    for flags in [&[][..], &["--disconnect-sessions", "other"]] {
        let refused = report(stage.coordinator_with(flags), 4).await;
        assert!(
            refusal(&refused, "session-pools").says("--disconnect-sessions queue"),
            "{refused}"
        );
    }
    let coordinator = stage.coordinator_with(&[BUDGET, "--disconnect-sessions", "queue"]);
    ends("it waits", coordinator.log.shows("failover.drain.wait", None)).await;
    listener.simple_query("SELECT 1").await.expect("not before the last moment");
    worker.simple_query("COMMIT").await.unwrap();
    let report = report(coordinator, 0).await;
    let ended = report["terminated"].as_array().unwrap();
    assert_eq!(ended.len(), 2, "{report}");
    assert!(
        ended.iter().all(|it| it["state"] == "idle" && it["client"] == "127.0.0.1"),
        "{report}"
    );
    assert!(ended.iter().any(|it| it["pid"].as_i64() == pid.parse().ok()), "{report}");
    eventually("the sessions have ended", async || listener.is_closed() && worker.is_closed())
        .await;
    let again = connect(stage.ports()[0], "queue").await.unwrap();
    assert_eq!(value(&again, "SELECT pg_is_in_recovery()").await, "f");
    assert_eq!(writers.stop().await.2, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_starts_while_pgcm_waits_is_drained_too() {
    let mut stage = whole().await;
    let proxy = stage.place("app01/proxy");
    stage.stop_agent(proxy).await;
    let blocker = connect(stage.ports()[1], "app").await.unwrap();
    blocker.simple_query("BEGIN; SELECT pg_sleep(1.1)").await.unwrap();
    let coordinator = stage.coordinator_with(&[BUDGET, "--drain-timeout=10m"]);
    ends("it waits", coordinator.log.shows("failover.drain.wait", None)).await;
    stage.start_agent(proxy);
    let is_registered = async || stage.etcd.get("/agents/app01/proxy").await.unwrap().is_some();
    eventually("the proxy is registered", is_registered).await;
    let (newcomer, _) = long_transaction(&stage, "app").await;
    blocker.simple_query("COMMIT").await.unwrap();
    ends("it begins again", coordinator.log.shows("failover.stop", None)).await;
    newcomer.simple_query("COMMIT").await.expect("the primary has waited for it");
    assert_eq!(report(coordinator, 0).await["earlier"].as_array().unwrap().len(), 1);
}
