//! What monitoring is told over HTTP, by `pgcm proxy` and `pgcm supervise` as they are run.

use crate::support;

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use pgcm::{
    pgbouncer::{exclusive, shown::Flow},
    rpc::pb,
};
use pgcm_system::span::millis;
use pgcm_testing::{Says, equal, hang_limit};
use support::{
    NEVER,
    daemon::{Daemon, say, start_configured, start_proxy, supervise, tools},
    etcd::{EtcdServer, put, start_etcd},
    eventually,
    pgbouncer::{Pgbouncer, settings, start_unrouted},
    pgcm::Pgcm,
    postgres::{connect, reconfigure, start_postgres, start_receivewal, start_standby, value},
    process::directory,
    stage::HEALTHY,
};

/// Names of metrics in the documentation that belong to `daemon`.
fn documented(daemon: &str) -> BTreeSet<String> {
    let page = include_str!("../../docs/reference/metrics.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `pgcm_"));
    let is_of =
        |row: &&str| row.split(" | ").nth(1).is_some_and(|of| [daemon, "both"].contains(&of));
    let of_daemon = rows.filter(is_of);
    of_daemon.filter_map(|row| Some(format!("pgcm_{}", row.split(['`', '{']).next()?))).collect()
}

/// Names of the metrics in Prometheus' text.
fn served(text: &str) -> BTreeSet<String> {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types.filter_map(|line| Some(line.split(' ').next()?.to_owned())).collect()
}

/// A proxy of a PgBouncer that follows 127.0.0.11.
pub(crate) async fn proxy(server: &EtcdServer, pgbouncer: &Pgbouncer) -> Daemon {
    put(&server.client(), "/master", "127.0.0.11").await;
    let mut text = "[databases]\napp = host={{.Host}} port=5432 dbname=app\n".to_owned();
    text.push_str(&settings(pgbouncer.dir(), pgbouncer.port, ""));
    start_proxy(server, pgbouncer, &text, "poll-interval = \"100ms\"").await
}

/// Runs a daemon that ends by itself. Returns its log.
async fn log_until_exit(kind: &str, config: &str) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let daemon = start_configured(kind, dir.path(), config);
    tokio::task::spawn_blocking(move || daemon.ends()).await.expect("it ends");
    fs::read_to_string(dir.path().join("log")).expect("a log")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_was_left_is_ended_also_by_a_daemon_that_cannot_begin() {
    let (server, pgbouncer) = (start_etcd().await, start_unrouted("").await);
    for kind in ["proxy", "supervise"] {
        pgbouncer.pause().await;
        let text = format!(
            "[node]\nname = \"no-such-host.invalid\"\n[etcd]\nendpoints = [\"{}\"]\n\
             [pgbouncer]\nadmin-sockets = [{:?}]\n",
            server.url(),
            pgbouncer.socket()
        );
        let told = log_until_exit(kind, &text).await;
        assert!(told.says("cannot resolve the host name no-such-host.invalid"), "{told}");
        assert_eq!(pgbouncer.flow().await, Flow::Active, "{kind}: {told}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_follows_a_primary_with_an_ipv6_address() {
    let (server, pgbouncer) = (start_etcd().await, start_unrouted("").await);
    let proxy = proxy(&server, &pgbouncer).await;
    put(&server.client(), "/master", "fd00:20::11").await;
    let follows = async || {
        let databases = pgbouncer.databases().await;
        databases.iter().all(|database| database.host.as_deref() == Some("fd00:20::11"))
    };
    eventually("PgBouncer follows", follows).await;
    proxy.answers("/health", 200, "healthy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_daemons_of_another_cluster_do_not_touch_a_pgbouncer_that_is_in_use() {
    // The units create it.
    fs::create_dir_all(exclusive::DIRECTORY).expect("created");
    let (server, pgbouncer) = (start_etcd().await, start_unrouted("").await);
    let _first = proxy(&server, &pgbouncer).await;
    pgbouncer.pause().await;
    let text = format!(
        "[node]\naddress = \"127.0.0.1\"\n[etcd]\nendpoints = [\"{}\"]\nnamespace = \"/other\"\n\
         [pgbouncer]\nadmin-sockets = [{:?}]\n",
        server.url(),
        pgbouncer.socket()
    );
    let told = log_until_exit("proxy", &text).await;
    assert!(told.says("run one PgBouncer for each cluster"), "{told}");
    assert_eq!(
        pgbouncer.flow().await,
        Flow::Held,
        "the pause of the first cluster has ended: {told}"
    );
    pgbouncer.session().await.resume().await.expect("resumed");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_of_a_proxy_tells_what_is_wrong_now_and_that_it_is_over() {
    let (mut server, mut pgbouncer) = (start_etcd().await, start_unrouted("").await);
    let proxy = proxy(&server, &pgbouncer).await;
    server.stop();
    proxy.answers("/health", 503, "no etcd member answered").await;
    let read = proxy.metric("pgcm_etcd_last_read_timestamp_seconds").await;
    assert!(read > 1.7e9, "{read} is no time of today");
    assert!((proxy.metric("pgcm_pgbouncer_following").await - 1.0).abs() < 0.1);
    server.start().await;
    proxy.answers("/health", 200, "healthy").await;
    proxy.metric_is("pgcm_etcd_last_read_timestamp_seconds", |now| now > read).await;
    put(&server.client(), "/master", "nonsense").await;
    proxy.answers("/health", 503, "\"nonsense\", which is not an IP address").await;
    put(&server.client(), "/master", "127.0.0.11").await;
    proxy.answers("/health", 200, "healthy").await;
    pgbouncer.stop();
    proxy.answers("/health", 503, &pgbouncer.socket().display().to_string()).await;
    pgbouncer.start().await;
    proxy.answers("/health", 200, "healthy").await;
    for role in ["/primary", "/standby"] {
        assert_eq!(proxy.get(role).await, (503, "none\n".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_of_a_proxy_are_documented_and_tell_how_long_clients_were_held() {
    let (server, pgbouncer) = (start_etcd().await, start_unrouted("").await);
    let proxy = proxy(&server, &pgbouncer).await;
    let (status, text) = proxy.get("/metrics").await;
    assert_eq!((status, served(&text)), (200, documented("proxy")));
    let peer = proxy.peer();
    // Nobody holds the lock: a token that its next holder may have.
    let attempt = pb::Attempt { id: "a".to_owned(), fencing_token: i64::MAX };
    let begun = Instant::now();
    let (attempt, timeout_ms, expiry_ms) = (Some(attempt), millis(NEVER / 2), millis(NEVER));
    let request =
        pb::PauseRequest { attempt: attempt.clone(), timeout_ms, expiry_ms, ..Default::default() };
    let asked = peer.pause(request, hang_limit()).await;
    assert_eq!(asked.expect("paused"), 1);
    assert!(proxy.metric("pgcm_pgbouncer_pause_last_seconds").await < 0.001, "none is over yet");
    let held = Duration::from_millis(300);
    tokio::time::sleep(held).await;
    peer.resume(pb::ResumeRequest { attempt, ..Default::default() }, hang_limit())
        .await
        .expect("resumed");
    let last = proxy.metric("pgcm_pgbouncer_pause_last_seconds").await;
    assert!(last >= held.as_secs_f64() && last <= begun.elapsed().as_secs_f64(), "{last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_outage_takes_no_role_from_a_healthy_primary() {
    let (mut server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let _standby = start_standby(&postgres, "pg02").await;
    let supervise = supervise(&server, &postgres, &tools).await;
    supervise.answers("/primary", 200, "primary").await;
    assert_eq!(supervise.get("/standby").await, (503, "primary\n".to_owned()));
    let (status, text) = supervise.get("/metrics").await;
    assert_eq!((status, served(&text)), (200, documented("supervise")));
    server.stop();
    supervise.answers("/health", 503, "no etcd member answered").await;
    assert_eq!(supervise.get("/primary").await, (200, "primary\n".to_owned()));
    server.start().await;
    supervise.answers("/health", 200, "healthy").await;
    assert_eq!(supervise.get("/primary").await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_refuses_all_writes_is_reported_everywhere_and_stays_the_primary() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let _standby = start_standby(&postgres, "pg02").await;
    let supervise = supervise(&server, &postgres, &tools).await;
    supervise.answers("/health", 200, "healthy").await;
    let sql = connect(postgres.port, "postgres").await.expect("connected");
    reconfigure(&sql, &["default_transaction_read_only = on"]).await;
    let words = "default_transaction_read_only is on in the configuration of pg01, so clients cannot write there";
    supervise.answers("/health", 503, words).await;
    // Clients that only read may use it, and the operator may have wanted this.
    assert_eq!(supervise.get("/primary").await, (200, "primary\n".to_owned()));
    let pgcm = Pgcm::new(&server);
    for args in [
        &["status", "--check", "cluster"][..],
        &["status", "--check", "writable"],
        &["status", "--check", "primary"],
        &["doctor"],
    ] {
        let (code, answer, stderr) = pgcm.ask(args);
        assert!(code != 0 && answer.says(words), "{args:?}: {answer}{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_of_a_supervise_tells_of_a_side_without_quorum() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let _standby = start_standby(&postgres, "pg02").await;
    let supervise = supervise(&server, &postgres, &tools).await;
    let alone = HEALTHY.replace("with_quorum=\"true\"", "with_quorum=\"false\"");
    assert_ne!(alone, HEALTHY);
    say(&tools, &alone);
    supervise.answers("/health", 503, "this side of the cluster has no quorum").await;
    supervise.answers("/primary", 503, "none").await;
    say(&tools, HEALTHY);
    supervise.answers("/health", 200, "healthy").await;
    supervise.answers("/primary", 200, "primary").await;
}

fn pg02_is_promoted() -> String {
    let (own, other) = ("\"pg01\"", "\"pg02\"");
    HEALTHY.replace(own, "\"pgXX\"").replace(other, own).replace("\"pgXX\"", other)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_told_as_one() {
    let (server, primary, tools) = (start_etcd().await, start_postgres().await, tools());
    let standby = start_standby(&primary, "pg01").await;
    say(&tools, &pg02_is_promoted());
    let supervise = supervise(&server, &standby, &tools).await;
    supervise.answers("/standby", 200, "standby").await;
    assert_eq!(supervise.get("/primary").await, (503, "standby\n".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_cannot_stream_is_reported_with_the_reason() {
    let (server, primary, tools) = (start_etcd().await, start_postgres().await, tools());
    let standby = start_standby(&primary, "pg01").await;
    say(&tools, &pg02_is_promoted());
    let supervise = supervise(&server, &standby, &tools).await;
    supervise.answers("/standby", 200, "standby").await;
    // The primary removes WAL that the standby has not received.
    let sql = connect(standby.port, "postgres").await.expect("connected");
    let info = value(&sql, "SHOW primary_conninfo").await;
    let receivers = async || value(&sql, "SELECT count(*) FROM pg_stat_wal_receiver").await;
    eventually("it receives WAL", async || equal(receivers().await, "1")).await;
    let begun = Instant::now();
    reconfigure(&sql, &["primary_conninfo = ''"]).await;
    eventually("it receives no WAL", async || equal(receivers().await, "0")).await;
    let there = connect(primary.port, "postgres").await.expect("connected");
    reconfigure(&there, &["wal_keep_size = 0"]).await;
    for _ in 0..4 {
        there.simple_query("SELECT txid_current(), pg_switch_wal()").await.expect("switched");
        there.simple_query("CHECKPOINT").await.expect("a checkpoint");
    }
    let restore = format!("primary_conninfo = '{}'", info.replace('\'', "''"));
    reconfigure(&sql, &[&restore]).await;
    supervise.answers("/standby", 503, "").await;
    assert!(begun.elapsed() > Duration::from_secs(5), "it had time to connect again");
    let words = "standby that receives no WAL: could not receive data from WAL stream: ERROR:  requested WAL segment";
    supervise.answers("/health", 503, words).await;
    supervise.metric_is("pgcm_healthy", |healthy| healthy < 0.5).await;
    let pgcm = Pgcm::new(&server);
    let (_, status, stderr) = pgcm.ask(&["status"]);
    assert!(status.says(words), "{status}{stderr}");
    let (code, answer, stderr) = pgcm.ask(&["status", "--check", "cluster"]);
    assert_eq!(code, 4, "{answer}{stderr}");
    assert!(answer.says(words), "{answer}{stderr}");
}

/// Pacemaker knows all nodes, and the primary only those that stream from it.
#[tokio::test(flavor = "multi_thread")]
async fn status_lists_every_node_and_says_which_one_does_not_follow() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let _standby = start_standby(&postgres, "pg02").await;
    let _supervise = supervise(&server, &postgres, &tools).await;
    let pgcm = Pgcm::new(&server);
    let (online, runs) =
        (r#"name="pg03" id="3" online="true""#, r#"<node name="pg03" id="3" cached="true"/>"#);
    assert!(HEALTHY.contains(online) && HEALTHY.contains(runs));
    for (crm_mon, state, problem) in [
        (HEALTHY.to_owned(), "disconnected", "pg03 does not stream from pg01"),
        (HEALTHY.replace(runs, ""), "stopped", "Postgres does not run on pg03"),
        (HEALTHY.replace(online, &online.replace("true", "false")), "offline", "pg03 is offline"),
    ] {
        say(&tools, &crm_mon);
        let is_told = async || {
            let (_, status, _) = pgcm.ask(&["status"]);
            let has = |node: &str, state: &str| {
                status.lines().any(|line| line.starts_with(node) && line.contains(state))
            };
            let is_told =
                has("pg02", "streaming") && has("pg03", state) && status.contains(problem);
            if is_told { Ok(()) } else { Err(status) }
        };
        eventually(state, is_told).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_a_standby_outside_the_cluster_with_its_upstream_and_no_archive() {
    let (server, primary, tools) = (start_etcd().await, start_postgres().await, tools());
    let upstream = start_standby(&primary, "pg01").await;
    let _outside = start_standby(&upstream, "dr01").await;
    let dir = directory();
    let _archive = start_receivewal(upstream.port, dir.path());
    let sql = connect(upstream.port, "postgres").await.expect("connected");
    let query = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    eventually("both stream", async || value(&sql, query).await == "2").await;

    say(&tools, &pg02_is_promoted());
    let _supervise = supervise(&server, &upstream, &tools).await;
    let pgcm = Pgcm::new(&server);
    let is_shown = async || {
        let (_, status, _) = pgcm.ask(&["status"]);
        assert!(!status.contains("pg_receivewal"), "{status}");
        let is_it = |line: &str| line.starts_with("dr01 ") && line.contains(" from pg01 ");
        if status.lines().any(is_it) { Ok(()) } else { Err(status) }
    };
    eventually("it is shown", is_shown).await;
}
