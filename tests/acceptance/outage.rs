//! With `proxy.hold-without-primary`, a crash costs only the transactions in flight.

use std::time::Duration;

use pgcm_testing::eventually;

use crate::{
    CLIENTS,
    docker::{cluster::Cluster, load::Load},
    pools::{Changed, shell},
    rounds,
};

const SWITCH_ON: &str = "printf '\\n[proxy]\\nhold-without-primary = \"2m\"\\n' >> /etc/pgsql-cluster-manager/config.toml
    systemctl restart pgcm-proxy";
/// The committing clients, and the one that logs in.
const IN_FLIGHT: usize = CLIENTS + 1;

async fn crashes(how: &str, crash: impl AsyncFn(&Cluster, &'static str)) {
    let changed = Changed::start().await;
    let cluster = &changed.cluster;
    shell(cluster, SWITCH_ON).await;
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
