//! Situations that look alike, but in which no other node is promoted.

use super::{
    super::{members_use, pause, quick_loop},
    *,
};
use crate::pools::console;

/// Runs `meanwhile` under load, next to an open transaction. It gets the primary.
async fn nobody_notices(meanwhile: impl AsyncFnOnce(&Cluster, &'static str)) {
    nobody_notices_with(20, meanwhile).await;
}

async fn nobody_notices_with(ttl: u64, meanwhile: impl AsyncFnOnce(&Cluster, &'static str)) {
    let cluster = Cluster::whole().await;
    let (_ttl, _mode) = (quick_loop(&cluster, ttl).await, asynchronous(&cluster).await);
    let (primary, begun_ms) = (cluster.primary().await, pgcm_system::clock::unix_ms());
    let timeline = cluster.timeline(primary).await;
    let load = flowing_paced_load(&cluster, PACE).await;
    let open = Transaction::open(&cluster).await;
    meanwhile(&cluster, primary).await;
    open.commit().await;
    cluster.becomes_whole().await;
    load.stop_without_errors("nobody notices").await;
    assert_eq!(cluster.timeline(primary).await, timeline);
    assert_eq!(cluster.logged("app01", "pause.database.begin", begun_ms).await.len(), 0);
}

#[tokio::test]
async fn in_maintenance_mode_patroni_may_be_away_and_status_warns_of_a_resume() {
    nobody_notices(async |cluster, primary| {
        let _resumed = pause(cluster).await;
        let mut stopped = vec![break_node(cluster, primary, &[KILL]).await];
        let warns = async || {
            let problems = cluster.status().await["problems"].to_string();
            problems.says("commits can be lost").then_some(()).ok_or(problems)
        };
        eventually("status warns", warns).await;
        // The hand-over has stopped with Patroni, but is still enabled.
        let doctor = cluster.exec("app01", &["pgcm", "doctor"]).await;
        assert!(
            doctor.stdout.contains(primary) && !doctor.stdout.contains("pgcm-hand-over@"),
            "{doctor}"
        );
        sleep(BEYOND_TTL / 2).await;
        for node in others(primary) {
            stopped.push(break_node(cluster, node, &[KILL]).await);
        }
        sleep(BEYOND_TTL / 2).await;
        assert_eq!(warns().await, Ok(()));
        drop(stopped);
        let leads = ["curl", "-sf", "localhost:8008/leader"];
        eventually("the primary has the lock", async || {
            cluster.exec(primary, &leads).await.status == 0
        })
        .await;
        let answers = ["curl", "-sf", "localhost:8008/config"];
        eventually("pg01 answers", async || cluster.exec("pg01", &answers).await.status == 0).await;
    })
    .await;
}

/// With a `ttl` of 20 s the fence can come after 6 s, and Patroni may need longer to start.
#[tokio::test]
async fn nobody_notices_a_patroni_that_is_started_again() {
    nobody_notices_with(30, async |cluster, primary| {
        drop(break_node(cluster, primary, &[KILL, "sleep 3"]).await);
        sleep(BEYOND_TTL + Duration::from_secs(10)).await;
    })
    .await;
}

#[tokio::test]
async fn nobody_notices_a_dead_supervise() {
    nobody_notices(async |cluster, primary| {
        let _mended = break_node(cluster, primary, &[STOP_SUPERVISE]).await;
        sleep(BEYOND_TTL).await;
    })
    .await;
}

#[tokio::test]
async fn nobody_notices_a_patroni_that_works_behind_a_firewall() {
    nobody_notices(async |cluster, primary| {
        let closed = "iptables -w 10 -A INPUT -p tcp --dport 8008 -j REJECT";
        let _mended = break_node(cluster, primary, &[closed]).await;
        sleep(BEYOND_TTL).await;
    })
    .await;
}

#[tokio::test]
async fn nobody_notices_failsafe_mode_at_work() {
    nobody_notices(async |cluster, _| {
        let _off = failsafe::switch_on(cluster).await;
        let stopped = cluster.stop_etcd().await;
        sleep(2 * BEYOND_TTL).await;
        drop(stopped);
        cluster.becomes_whole().await;
    })
    .await;
}

#[tokio::test]
async fn two_primaries_are_the_first_line_of_status() {
    let cluster = Cluster::whole().await;
    let (old, new) = (cluster.primary().await, cluster.next_primary().await);
    let resumed = pause(&cluster).await;
    // Before Postgres 16, `pg_rewind` sees the new timeline only after a checkpoint. Patroni needs it to bring the node back.
    let promote = "runuser -u postgres -- psql -X -c 'SELECT pg_promote()' -c CHECKPOINT";
    cluster.shell(&new, promote).await;
    let status = cluster.exec("app01", &["pgcm", "status"]).await.stdout;
    let first = status.lines().next().unwrap_or_default();
    assert!(first.starts_with("DANGER") && first.contains(old) && first.contains(&new), "{status}");
    drop(resumed);
    cluster.becomes_whole().await;
}

#[tokio::test]
async fn a_transaction_survives_while_its_proxy_reaches_no_node() {
    let cluster = Cluster::whole().await;
    let _ttl = short_ttl(&cluster).await;
    // The playground's Postgres gives a client up after 11 s, and the gap takes about as long.
    let probes =
        |count: u32| patch(&json!({"postgresql": {"parameters": {"tcp_keepalives_count": count}}}));
    let _probes = cluster.afterwards("pg01", &probes(3));
    cluster.shell("pg01", &probes(120)).await;
    members_use(&cluster, "/postgresql/parameters/tcp_keepalives_count", &json!(120)).await;
    // The proxy must have reached Patroni before.
    cluster.shell("app01", "systemctl restart pgcm-proxy; sleep 5").await;
    // As `pgcm init` sets it. With the shipped template, Linux ends a connection after five seconds.
    let _reload = cluster.afterwards("app01", "systemctl reload pgbouncer");
    for command in ["SET tcp_keepcnt = 120", "RECONNECT"] {
        console(&cluster, "/var/run/postgresql", command).await;
    }
    let (open, begun_ms) = (Transaction::open(&cluster).await, pgcm_system::clock::unix_ms());
    let gap = cluster.afterwards("app01", CONNECT);
    for node in NODES {
        let cut = format!("iptables -w 10 -A OUTPUT -d {} -j DROP", cluster.address(node).await);
        cluster.shell("app01", &cut).await;
    }
    let has_logged = async |event| !cluster.logged("app01", event, begun_ms).await.is_empty();
    eventually_within(RECOVERY, "the lock may have expired", async || has_logged(BY_PROXY).await)
        .await;
    // The gap must also outlast the first questions of the fence.
    sleep(Duration::from_secs(2)).await;
    drop(gap);
    eventually("the primary is safe again", async || has_logged("proxy.fence.end").await).await;
    assert!(open.commits().await, "the proxy has ended the transaction");
}
