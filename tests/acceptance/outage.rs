//! With `proxy.hold-without-primary`, a crash costs only the transactions in flight.

use std::time::Duration;

use pgcm_system::clock;
use pgcm_testing::{Says, eventually, eventually_within, goal};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, RECOVERY},
        load::Load,
    },
    interruptions::{CONNECT, CUT_OFF},
    pools::shell,
    rounds,
};

/// The committing clients, and the one that logs in.
const IN_FLIGHT: usize = CLIENTS + 1;

async fn crashes(how: &str, crash: impl AsyncFn(&Cluster, &'static str)) {
    let cluster = &Cluster::whole().await;
    for round in 1..=rounds() {
        cluster.may_fail_over().await;
        let primary = cluster.primary().await;
        let load = Load::start_paced(cluster, CLIENTS, Duration::from_millis(10)).await;
        let last =
            "journalctl -u pgcm-proxy -o cat | grep -E 'proxy.outage|daemon.start' | tail -n 1";
        let address = cluster.address(primary).await;
        let is_watched = async || {
            let line = shell(cluster, last).await;
            line.contains("proxy.outage.watch") && line.contains(&address)
        };
        eventually("the proxy watches the primary", is_watched).await;
        load.every_client_commits().await;
        crash(cluster, primary).await;
        load.flows().await;
        load.logs_in().await;
        let seen = load.stop().await;
        println!("{how}, round {round}: {seen}");
        assert_eq!(seen.lost(cluster).await, 0, "{seen}");
        assert!(seen.errors.len() <= IN_FLIGHT, "{:#?}", seen.errors);
        cluster.start(primary).await;
        cluster.becomes_whole().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_is_killed() {
    crashes("Postgres killed", async |cluster, primary| {
        let kill = "kill -9 $(head -1 /var/lib/postgresql/*/main/postmaster.pid)";
        cluster.exec(primary, &["bash", "-c", kill]).await.done();
    })
    .await;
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
        cluster.exec(primary, &["bash", "-c", CUT_OFF]).await.done();
        let has_moved = async || {
            let status = cluster.status_if_any().await.unwrap_or_default();
            status["cluster"]["primary"]["name"].as_str().is_some_and(|name| name != primary)
        };
        eventually_within(RECOVERY, "another node is the primary", has_moved).await;
    })
    .await;
}

/// Each round takes a minute.
#[tokio::test(flavor = "multi_thread")]
async fn overload_and_lost_packets_cause_no_error() {
    const PGBENCH: &str = "export PGHOST=127.0.0.1 PGPORT=6432 PGUSER=app PGPASSWORD=app; \
                           $(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1)";
    let (cluster, since) = (Cluster::whole().await, clock::unix_ms());
    shell(&cluster, &format!("{PGBENCH} -i -q -s 4")).await;
    let primary = cluster.address(cluster.primary().await).await;
    let _connected = cluster.afterwards("app01", CONNECT);
    let lose = format!(
        "iptables -w 10 -A OUTPUT -d {primary} -m statistic --mode random --probability 0.02 -j DROP"
    );
    shell(&cluster, &lose).await;
    for round in 1..=rounds() {
        let busy =
            "for _ in $(seq $((4 * $(nproc)))); do timeout 60 sh -c 'while :; do :; done' & done";
        let said = shell(&cluster, &format!("{busy}; {PGBENCH} -n -c 32 -j 2 -T 60 && wait")).await;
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
