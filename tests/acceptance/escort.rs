//! With `failover.hold-for-manager`, the cluster manager's own commands cause no error.

use pgcm_testing::eventually;

use crate::{
    docker::cluster::{Cluster, has_patroni},
    unnoticed::{Stopped, costs_no_error, run, unnoticed},
};

const SCOPE: &str = "$(sed -n 's/^scope: //p' /etc/patroni/config.yml)";

/// Runs `begin` on `node`, and `end` once its Postgres has started again or the cluster manager is idle.
async fn by_hand(cluster: &Cluster, node: &str, begin: &str, end: &str) {
    let _end = cluster.afterwards(node, end);
    let started = async || cluster.ask_postgres(node, "SELECT pg_postmaster_start_time()").await;
    let before = started().await;
    run(cluster, node, begin).await;
    eventually("Postgres has stopped", async || started().await != before).await;
}

async fn restart(cluster: &Cluster, node: &str) {
    match has_patroni() {
        true => {
            by_hand(cluster, node, &format!("patronictl restart --force {SCOPE} {node}"), "").await
        }
        false => {
            let begin = format!("crm_standby --node {node} --update on; crm_resource --wait");
            by_hand(cluster, node, &begin, &format!("crm_standby --node {node} --delete")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_asked_to_move_the_primary() {
    costs_no_error("moved by the manager", Stopped::Primary, async |cluster, node| {
        let target = cluster.next_primary().await;
        if has_patroni() {
            let begin =
                format!("patronictl switchover --force --candidate {target} | grep Successfully");
            return by_hand(cluster, node, &begin, "").await;
        }
        let begin = format!(
            "crm_resource --move --promoted -r msPostgresql --node {target}; crm_resource --wait"
        );
        by_hand(cluster, node, &begin, "sleep 2; crm_resource --clear -r msPostgresql").await;
    })
    .await;
}

/// The second stop comes while pgcm still cleans up after the first.
#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_asked_to_move_the_primary_and_changes_its_mind() {
    let cluster = Cluster::whole().await;
    let (old, target) = (cluster.primary().await, cluster.next_primary().await);
    let twice = match has_patroni() {
        true => format!(
            "patronictl switchover --force --candidate {target} | grep Successfully
            for _ in $(seq 100); do patronictl switchover --force | grep Successfully && exit; sleep 0.2; done; false"
        ),
        false => format!(
            "crm_resource --move --promoted -r msPostgresql --node {target}; sleep 1.2
            crm_resource --clear -r msPostgresql; crm_resource --wait"
        ),
    };
    unnoticed(&cluster, "moved twice by the manager", async || {
        by_hand(&cluster, old, &twice, "").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_asked_to_restart_the_primary() {
    let stopped = if has_patroni() { Stopped::PrimaryInPlace } else { Stopped::Primary };
    costs_no_error("primary restarted by the manager", stopped, restart).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_asked_to_restart_the_synchronous_standby() {
    costs_no_error("standby restarted by the manager", Stopped::SynchronousStandby, restart).await;
}
