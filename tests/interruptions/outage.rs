//! A primary that stops although nobody has asked pgcm.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm::model::STRANGER;
use pgcm_testing::{Says, ends, equal, eventually};
use tokio_postgres::Client;

use crate::{
    drain::are_held,
    limits::Limits,
    relay::When,
    stage::Stage,
    support::postgres::{connect, start_postgres, value},
    writers::Writers,
};

/// A client on the application's machine, and a primary that its proxy watches.
async fn watched(limit: &str) -> (Stage, Client) {
    let stage = Stage::with_proxies(&format!("hold-without-primary = {limit:?}")).await;
    stage.becomes_whole("at first").await;
    let client = connect(stage.ports()[0], "app").await.unwrap();
    watches(&stage, &client, 1).await;
    (stage, client)
}

/// Waits until the proxy has begun to watch for the `count`th time.
async fn watches(stage: &Stage, client: &Client, count: usize) {
    value(client, "SELECT 1").await;
    let is_watched =
        async || stage.log_of("app01/proxy").matches("proxy.outage.watch").count() >= count;
    eventually("the proxy watches the primary", is_watched).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_wait_until_the_primary_is_back_even_without_etcd() {
    let (stage, client) = watched("10m").await;
    stage.director.stop_primary().await;
    are_held(&stage, &["app"]).await;
    let is_shown =
        async || stage.status().await.is_ok_and(|it| it.to_string().says("its clients wait"));
    eventually("the status shows it", is_shown).await;
    let wire = &stage.agents[stage.place("app01/proxy")].wire;
    wire.cut(true);
    let newcomer = connect(stage.ports()[0], "app").await.unwrap();
    let waiting =
        [client, newcomer].map(|it| tokio::spawn(async move { value(&it, "SELECT 1").await }));
    let are_waiting =
        async || stage.pgbouncers[0].session().await.waiting().await.unwrap().len() == 2;
    eventually("both wait", are_waiting).await;
    stage.director.start_primary();
    for query in waiting {
        assert_eq!(ends("the query runs", query).await.unwrap(), "1");
    }
    are_held(&stage, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_ends_at_its_limit() {
    let (stage, _client) = watched("1s").await;
    stage.director.stop_primary().await;
    eventually("it expires", async || stage.log_of("app01/proxy").contains("proxy.outage.expire"))
        .await;
    are_held(&stage, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_stops_or_is_killed_leaves_nobody_held() {
    for is_killed in [false, true] {
        let (mut stage, _client) = watched("10m").await;
        let proxy = stage.place("app01/proxy");
        stage.director.stop_primary().await;
        are_held(&stage, &["app"]).await;
        if is_killed {
            stage.kill_agent(proxy);
            stage.start_agent(proxy);
        } else {
            stage.stop_agent(proxy).await;
        }
        are_held(&stage, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_is_no_outage_and_the_new_primary_is_watched() {
    let (stage, client) = watched("10m").await;
    let writers = Writers::start(&stage.ports(), "planned");
    assert_eq!(stage.other_coordinator().ends().await.0, 0, "{}", stage.logs());
    writers.all_commit("after the failover").await;
    assert_eq!(writers.stop().await.2, []);
    assert!(!stage.log_of("app01/proxy").contains("proxy.outage.begin"), "{}", stage.logs());
    watches(&stage, &client, 2).await;
    stage.director.stop_primary().await;
    are_held(&stage, &["app"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_proxy_keeps_no_connection_and_then_notices_a_shutdown_that_has_begun() {
    let (stage, _client) = watched("10m").await;
    let primary = stage.director.node("pg01");
    let has = async |count| equal(primary.silent_connections(), count);
    eventually("the proxy is connected", || has(1)).await;
    let paused = stage.net.hold("app01/proxy", "pause", When::After);
    let mut coordinator = stage.coordinator(Limits::PATIENT);
    ends("the proxy is paused", paused.catches()).await;
    eventually("the proxy is not connected", || has(0)).await;

    // The shutdown lasts for as long as this session stands still.
    let session = stage.director.client("pg01").await.unwrap();
    let frozen = Pid::from_raw(value(&session, "SELECT pg_backend_pid()").await.parse().unwrap());
    kill(frozen, Signal::SIGSTOP).unwrap();
    let pause_ends = async {
        eventually("the shutdown has begun", async || stage.director.client("pg01").await.is_err())
            .await;
        coordinator.signal(Signal::SIGTERM);
        coordinator.ends().await;
        let is_noticed = async || stage.log_of("app01/proxy").contains("proxy.outage.begin");
        eventually("the proxy notices the shutdown", is_noticed).await;
        are_held(&stage, &["app"]).await;
        kill(frozen, Signal::SIGCONT).unwrap();
    };
    tokio::join!(stage.director.stop_primary(), pause_ends);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_is_watched_before_a_pool_has_logged_in_there() {
    let (stage, _client) = watched("10m").await;
    assert_eq!(stage.other_coordinator().ends().await.0, 0, "{}", stage.logs());
    let is_watched =
        async || stage.log_of("app01/proxy").matches("proxy.outage.watch").count() == 2;
    eventually("the proxy watches the new primary", is_watched).await;
    stage.director.stop_primary().await;
    are_held(&stage, &["app"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_that_stops_before_the_pause_has_ended_is_an_outage() {
    let (stage, _client) = watched("10m").await;
    // The proxy then follows and resumes in two calls.
    stage.net.pretend_older(true);
    let resume = stage.net.hold("app01/proxy", "resume", When::Before);
    let _coordinator = stage.coordinator(Limits::PATIENT);
    ends("the proxy is about to resume", resume.catches()).await;
    let is_probed = async || stage.director.node("pg02").errors().contains(STRANGER);
    eventually("the proxy has reached the new primary", is_probed).await;
    stage.director.stop_primary().await;
    resume.release();
    let is_noticed = async || stage.log_of("app01/proxy").contains("proxy.outage.begin");
    eventually("the proxy notices the outage", is_noticed).await;
    are_held(&stage, &["app"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_postgres_on_the_machine_of_the_primary_is_held_by_itself() {
    let (mut stage, client) = watched("10m").await;
    let (other, template) = (start_postgres().await, stage.path("app01-template"));
    let line = format!("[databases]\naaa = host={{{{.Host}}}} port={} dbname=postgres", other.port);
    let text = std::fs::read_to_string(&template).unwrap().replace("[databases]", &line);
    let proxy = stage.place("app01/proxy");
    stage.stop_agent(proxy).await;
    std::fs::write(&template, text).unwrap();
    stage.start_agent(proxy);
    let port = stage.ports()[0];
    let logs_in = async || connect(port, "aaa").await.map(drop);
    eventually("PgBouncer has the other database", logs_in).await;
    let is_watched = async |port: u16| {
        let (log, server) = (stage.log_of("app01/proxy"), format!(":{port}"));
        log.lines().any(|it| it.contains("proxy.outage.watch") && it.contains(&server))
    };
    eventually("both are watched", async || {
        is_watched(other.port).await && is_watched(stage.director.port).await
    })
    .await;
    drop(other);
    are_held(&stage, &["aaa"]).await;
    assert_eq!(ends("the primary is not held", value(&client, "SELECT 1")).await, "1");
    stage.director.stop_primary().await;
    are_held(&stage, &["aaa", "app"]).await;
}
