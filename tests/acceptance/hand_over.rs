//! With the unit `pgcm-hand-over@`, whoever stops a node causes no error.

use pgcm_testing::Says;

use crate::{
    docker::cluster::{Cluster, NODES, has_patroni},
    unnoticed::{Stopped, costs_no_error, run},
};

pub(crate) fn manager() -> &'static str {
    if has_patroni() { "patroni" } else { "pacemaker" }
}

async fn stop_manager(cluster: &Cluster, node: &str) {
    run(cluster, node, &format!("systemctl stop {0}; systemctl start {0}", manager())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_stopped_on_the_primary() {
    costs_no_error("manager stopped on the primary", Stopped::Primary, stop_manager).await;
}

/// Stops the manager on a standby, which `is_synchronous` or not, and at once on the primary.
async fn stop_two_managers(how: &str, is_synchronous: bool) {
    costs_no_error(how, Stopped::Primary, async |cluster, node| {
        let successor = cluster.next_primary().await;
        let first = NODES
            .into_iter()
            .find(|it| *it != node && (*it == successor) == is_synchronous)
            .unwrap();
        let _back = cluster.afterwards(first, &format!("systemctl start {}", manager()));
        run(cluster, first, &format!("systemctl stop {}", manager())).await;
        stop_manager(cluster, node).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_stopped_on_the_primary_of_two_nodes() {
    stop_two_managers("manager stopped with two nodes", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_stopped_on_the_primary_just_after_its_successor() {
    stop_two_managers("manager stopped after the successor", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_stopped_on_the_synchronous_standby() {
    costs_no_error("manager stopped on a standby", Stopped::SynchronousStandby, stop_manager).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_is_powered_off() {
    costs_no_error("primary powered off", Stopped::Primary, async |cluster, node| {
        // The machine may end before the command does.
        cluster.exec(node, &["systemctl", "poweroff"]).await;
        cluster.start_when_off(node).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_restart_of_pgcm_nor_maintenance_mode_moves_the_primary() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let before = cluster.status().await["cluster"]["primary"].clone();
    let restart = "systemctl restart pgcm-supervise pgcm-proxy 'pgcm-hand-over@*'; pgcm status --check cluster --wait";
    run(&cluster, primary, restart).await;
    assert_eq!(cluster.status().await["cluster"]["primary"], before);

    let (begin, end) = match has_patroni() {
        true => ("patronictl pause --wait", "patronictl resume --wait"),
        false => (
            "crm_attribute --name maintenance-mode --update true",
            "crm_attribute --name maintenance-mode --delete",
        ),
    };
    let paused = cluster.afterwards(primary, end);
    run(&cluster, primary, begin).await;
    let refused = cluster.exec(primary, &["pgcm", "hand-over"]).await;
    assert!(refused.status == 4 && refused.stdout.says("Postgres outlives"), "{refused}");
    let history = run(&cluster, primary, "pgcm history --last 1").await;
    assert!(history.says("refused by") && history.contains("maintenance"), "{history}");
    drop(paused);
    cluster.becomes_whole().await;
    assert_eq!(cluster.status().await["cluster"]["primary"], before);
}
