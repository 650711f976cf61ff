//! The PgBouncer of app01 connects through the one on the primary's node.

use std::time::Duration;

use crate::{
    planned::move_under_load,
    pools::{Changed, MOVES, console, shell},
    rounds,
};

/// Has the PgBouncer of app01 go through the one on the primary's node.
const CHAIN: &str = "sed -i 's/port=5432/port=6432/' /etc/pgbouncer/pgbouncer.ini.template";

#[tokio::test]
async fn an_application_pgbouncer_behind_the_nodes_own_costs_clients_only_latency() {
    let changed = Changed::start().await;
    let cluster = &changed.cluster;
    shell(cluster, CHAIN).await;
    shell(cluster, "systemctl restart pgcm-proxy").await;
    for round in 1..=rounds().min(MOVES) {
        cluster.becomes_whole(Duration::from_secs(30)).await;
        let primary = cluster.published_primary().await;
        let shown = console(cluster, "/var/run/postgresql", "SHOW DATABASES").await;
        assert!(shown.contains(&format!("app|{primary}|6432|")), "{primary} in {shown}");
        move_under_load(cluster, &format!("chained, round {round}")).await;
    }
}
