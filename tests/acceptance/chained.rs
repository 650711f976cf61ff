//! The PgBouncer of app01 connects through the one on the primary's node.

use pgcm_testing::{eventually, goal};

use crate::{
    docker::cluster::added_by_patroni,
    planned::{LONGEST_WAIT, move_under_load},
    pools::{Changed, MOVES, console},
    rounds,
};

/// Has the PgBouncer of app01 go through the one on the primary's node.
const CHAIN: &str = "sed -i 's/port=5432/port=6432/' /etc/pgbouncer/pgbouncer.ini.template";

#[tokio::test]
async fn an_application_pgbouncer_behind_the_nodes_own_costs_clients_only_latency() {
    let changed = Changed::start().await;
    let cluster = &changed.cluster;
    cluster.shell("app01", CHAIN).await;
    cluster.shell("app01", "systemctl restart pgcm-proxy").await;
    for round in 1..=rounds().min(MOVES) {
        cluster.becomes_whole().await;
        let primary = cluster.published_primary().await;
        eventually(&format!("app01 goes through the PgBouncer at {primary}"), || async {
            let shown = console(cluster, "/var/run/postgresql", "SHOW DATABASES").await;
            shown.contains(&format!("app|{primary}|6432|")).then_some(()).ok_or(shown)
        })
        .await;
        let wait = move_under_load(cluster, &format!("chained, round {round}")).await;
        let what = "longest wait in a planned failover with chained PgBouncers";
        goal(what, wait, LONGEST_WAIT + added_by_patroni());
    }
}
