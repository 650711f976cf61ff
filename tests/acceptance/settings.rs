//! Settings change while clients work, by the procedures in `docs/guides/maintenance.md`.

use std::time::Duration;

use pgcm_system::clock;
use pgcm_testing::goal;

use crate::{
    docker::cluster::{Cluster, NODES, others},
    flowing_load,
    obstacles::{returns, sql},
};

/// The process ID of each postmaster. It changes when Pacemaker restarts Postgres.
async fn postmasters(cluster: &Cluster) -> Vec<String> {
    cluster.shell_on_nodes("head -n 1 /var/lib/postgresql/*/main/postmaster.pid").await
}

async fn set(cluster: &Cluster, parameter: &str, value: &str) {
    let set = ["crm_resource", "--resource", "Postgresql", "--set-parameter", parameter];
    let command = [&set[..], &["--parameter-value", value]].concat();
    cluster.exec("pg01", &command).await.done();
}

/// Waits until all nodes use `limit` as the parameter `slot_wal_limit`.
async fn is_used(cluster: &Cluster, limit: &str) {
    for node in NODES {
        returns(cluster, node, "show max_slot_wal_keep_size", limit).await;
    }
}

#[tokio::test]
async fn a_parameter_of_the_agent_changes_without_a_restart() {
    let cluster = Cluster::whole().await;
    let before = postmasters(&cluster).await;
    let load = flowing_load(&cluster).await;
    set(&cluster, "slot_wal_limit", "1GB").await;
    is_used(&cluster, "1GB").await;
    // In maintenance mode Pacemaker only takes note of the change. It acts when that ends.
    let maintenance = ["crm_attribute", "--name", "maintenance-mode"];
    cluster.exec("pg01", &[&maintenance[..], &["--update", "true"]].concat()).await.done();
    set(&cluster, "slot_wal_limit", "2GB").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.exec("pg01", &[&maintenance[..], &["--delete"]].concat()).await.done();
    is_used(&cluster, "2GB").await;
    cluster.becomes_whole().await;
    let seen = load.stop_without_errors("a parameter of the agent").await;
    let what = "longest wait while a parameter of the resource agent changes";
    goal(what, seen.longest_wait, Duration::from_secs(1));
    assert_eq!(postmasters(&cluster).await, before, "no server was restarted");
}

/// Restarts the Postgres of a standby. Commits continue meanwhile.
async fn restart(cluster: &Cluster, standby: &str) {
    for change in [&["--update", "on"][..], &["--delete"]] {
        let command = [&["crm_standby", "--node", standby][..], change].concat();
        cluster.exec("pg01", &command).await.done();
        cluster.exec("pg01", &["crm_resource", "--wait"]).await.done();
    }
    cluster.becomes_whole().await;
}

#[tokio::test]
async fn a_setting_that_needs_a_restart_costs_one_planned_failover() {
    let cluster = Cluster::whole().await;
    let script = "echo max_connections = 210 | tee -a /etc/postgresql/*/main/postgresql.conf";
    cluster.shell_on_nodes(script).await;
    let primary = cluster.primary().await;
    let load = flowing_load(&cluster).await;
    for standby in others(primary) {
        restart(&cluster, standby).await;
    }
    let since = clock::unix_ms();
    cluster.fails_over(&[]).await;
    cluster.becomes_whole().await;
    let seen = load.stop_without_errors("a setting that needs a restart").await;
    cluster.resumed_without_expiry(since).await;
    let what = "longest wait while every Postgres is restarted";
    goal(what, seen.longest_wait, Duration::from_secs(2));
    // A planned failover restarts the old primary, so it uses the setting too.
    for node in NODES {
        assert_eq!(sql(&cluster, node, "show max_connections").await, "210", "{node}");
    }
}
