//! With `proxy.hold-without-primary`, a crash costs only the transactions in flight.

use std::time::{Duration, Instant};

use pgcm_system::clock;
use pgcm_testing::{Says, ends, eventually, goal};
use tokio::{task::JoinSet, time::MissedTickBehavior};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, NODES},
        load::{Load, connect_to_database},
    },
    firewall::{CONNECT, CUT_OFF},
    rounds,
};

/// The committing clients, and the one that logs in.
const IN_FLIGHT: usize = CLIENTS + 1;
/// How often each of them may try again in vain before the hold begins.
const MOST_RETRIES: usize = 5;

/// Returns when the Postgres at `address` has first committed a row as a new primary. This does not use PgBouncer.
async fn first_write(address: String, mut is_old_primary: bool) -> Instant {
    const IS_PRIMARY: &str = "SELECT WHERE NOT pg_is_in_recovery()";
    const WRITE: &str = "INSERT INTO acknowledged VALUES (random())";
    let mut look = tokio::time::interval(Duration::from_millis(20));
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        if let Ok(client) = connect_to_database(&address, 5432, "app").await {
            while let Ok(rows) = client.query_typed(IS_PRIMARY, &[]).await {
                if !is_old_primary && !rows.is_empty() && client.batch_execute(WRITE).await.is_ok()
                {
                    return Instant::now();
                }
                look.tick().await;
            }
        }
        is_old_primary = false;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_proxy_is_replaced() {
    let cluster = Cluster::whole().await;
    let _thaw = cluster.afterwards("app01", "systemctl kill --signal=CONT pgcm-proxy");
    let process =
        async || cluster.shell("app01", "systemctl show --value -p MainPID pgcm-proxy").await;
    let frozen = process().await;
    cluster.shell("app01", "systemctl kill --kill-whom=main --signal=STOP pgcm-proxy").await;
    eventually("another proxy runs", async || {
        ![frozen.trim(), "0"].contains(&process().await.trim())
    })
    .await;
    cluster.may_fail_over().await;
}

/// Returns the longest time from the last commit before a crash to an error.
async fn crashes(how: &str, crash: impl AsyncFn(&Cluster, &'static str)) -> Duration {
    let cluster = &Cluster::whole().await;
    let (mut latest_error, mut latest_commit) = (Duration::ZERO, Duration::ZERO);
    for round in 1..=rounds() {
        cluster.may_fail_over().await;
        let primary = cluster.primary().await;
        let load = Load::start_paced(cluster, CLIENTS, Duration::from_millis(10)).await;
        let mut writes = JoinSet::new();
        for node in NODES {
            writes.spawn(first_write(cluster.address(node).await, node == primary));
        }
        let last =
            "journalctl -u pgcm-proxy -o cat | grep -E 'proxy.outage|daemon.start' | tail -n 1";
        let address = cluster.address(primary).await;
        let is_watched = async || {
            let line = cluster.shell("app01", last).await;
            line.contains("proxy.outage.watch") && line.contains(&address)
        };
        eventually("the proxy watches the primary", is_watched).await;
        load.every_client_commits().await;
        let since = clock::unix_ms();
        crash(cluster, primary).await;
        load.flows().await;
        load.logs_in().await;
        let written = ends("a new primary commits", writes.join_next()).await.unwrap().unwrap();
        drop(writes);
        let seen = load.stop().await;
        let gap = seen.gap().unwrap();
        let (error, commit) = (seen.last_error.unwrap_or(gap.start) - gap.start, gap.end - written);
        println!(
            "{how}, round {round}: {seen}; last error after {error:.2?}; clients continue {commit:.2?} after the first write"
        );
        (latest_error, latest_commit) = (latest_error.max(error), latest_commit.max(commit));
        assert_eq!(seen.lost(cluster).await, 0, "{seen}");
        let hold = cluster.first_logged("app01", "pause.database.begin", since).await;
        let held = Instant::now() - clock::age(hold["ts"].as_str().unwrap()).unwrap();
        assert!(held < written, "the hold began only after the promotion");
        // Whether a client tries again before the proxy has noticed the crash depends on the machine's speed.
        let retries = seen.failed_retries(|it| it.start < held && it.end < written);
        assert!(retries <= MOST_RETRIES * IN_FLIGHT, "the hold began late: {seen}");
        assert!(seen.errors.len() - retries <= IN_FLIGHT, "{:#?}", seen.errors);
        cluster.start(primary).await;
        cluster.becomes_whole().await;
    }
    let what = format!("{how}: clients continue after the first write");
    goal(&what, latest_commit, Duration::from_millis(500));
    latest_error
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_is_killed() {
    let latest_error = crashes("Postgres killed", Cluster::kill_postmaster);
    goal("Postgres killed: the last error", latest_error.await, Duration::from_millis(200));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_machine_dies_and_its_connections_are_closed() {
    crashes("machine killed", async |cluster, primary| {
        drop(cluster.docker("kill", primary).await.done())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_machine_dies_silently() {
    crashes("machine silent", async |cluster, primary| drop(cluster.kill(primary).await.done()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_machine_is_cut_off() {
    crashes("machine cut off", async |cluster, primary| {
        // If it is fenced, it has no rules any more.
        let _connected = cluster.afterwards(primary, CONNECT);
        cluster.shell(primary, CUT_OFF).await;
        cluster.has_other_primary_than(primary).await;
    })
    .await;
}

/// Each round takes a minute.
#[tokio::test(flavor = "multi_thread")]
async fn overload_and_lost_packets_cause_no_error() {
    const PGBENCH: &str = "export PGHOST=127.0.0.1 PGPORT=6432 PGUSER=app PGPASSWORD=app; \
                           $(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1)";
    let (cluster, since) = (Cluster::whole().await, clock::unix_ms());
    cluster.shell("app01", &format!("{PGBENCH} -i -q -s 4")).await;
    let primary = cluster.address(cluster.primary().await).await;
    let _connected = cluster.afterwards("app01", CONNECT);
    let lose = format!(
        "iptables -w 10 -A OUTPUT -d {primary} -m statistic --mode random --probability 0.02 -j DROP"
    );
    cluster.shell("app01", &lose).await;
    for round in 1..=rounds() {
        let busy =
            "for _ in $(seq $((4 * $(nproc)))); do timeout 60 sh -c 'while :; do :; done' & done";
        let said =
            cluster.shell("app01", &format!("{busy}; {PGBENCH} -n -c 32 -j 2 -T 60 && wait")).await;
        println!("overload, round {round}: {said}");
        assert!(said.says("failed transactions: 0 "), "{said}");
    }
    let holds = cluster.logged("app01", "proxy.outage.end", since).await;
    let longest = holds.iter().map(|it| it["held_ms"].as_u64().unwrap()).max().unwrap_or_default();
    goal(
        &format!("longest of {} false alarms", holds.len()),
        Duration::from_millis(longest),
        Duration::from_secs(1),
    );
    cluster.nothing_paused().await;
}
