//! With the unit `pgcm-hand-over@`, whoever stops a node causes no error.

use std::time::Duration;

use pgcm_testing::{Says, equal, eventually, goal};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Afterwards, Cluster, NODES, has_patroni},
        load::Load,
    },
    median,
    readers::{Readers, prepare},
    rounds,
};

fn manager() -> &'static str {
    if has_patroni() { "patroni" } else { "pacemaker" }
}

async fn run(cluster: &Cluster, node: &str, script: &str) -> String {
    cluster.exec(node, &["bash", "-ec", script]).await.done()
}

/// Switches the unit on, until the result is dropped.
async fn switch_on(cluster: &Cluster) -> Vec<Afterwards<'_>> {
    let unit = format!("pgcm-hand-over@{}", manager());
    for node in NODES {
        run(cluster, node, &format!("systemctl enable --now {unit}")).await;
    }
    NODES.map(|node| cluster.afterwards(node, &format!("systemctl disable --now {unit}"))).into()
}

/// Lets `stop_and_start` act on the primary, or else on its successor, next to writers and readers.
async fn costs_no_error(how: &str, on_primary: bool, stop_and_start: impl AsyncFn(&Cluster, &str)) {
    let cluster = Cluster::whole().await;
    let (_on, mut waits) = (switch_on(&cluster).await, Vec::new());
    for round in 1..=rounds() {
        cluster.may_fail_over().await;
        let primary = cluster.primary().await;
        let node = if on_primary { primary.to_owned() } else { cluster.next_primary().await };
        prepare(&cluster, primary).await;
        let is_read =
            async || cluster.status().await["cluster"]["readers"].to_string().contains(&node);
        eventually("readers use that standby", async || on_primary || is_read().await).await;
        let load = Load::start_paced(&cluster, CLIENTS, Duration::from_millis(10)).await;
        let readers = Readers::start(&cluster).await;
        load.every_client_commits().await;
        stop_and_start(&cluster, &node).await;
        cluster.becomes_whole().await;
        let (written, read) = (load.stop().await, readers.stop().await);
        println!("{how}, round {round}: {written}; readers waited {:?}", read.longest_wait);
        assert_eq!((&written.errors[..], &read.errors[..]), (&[][..], &[][..]));
        assert_eq!(written.lost(&cluster).await, 0, "{written}");
        assert_eq!(cluster.primary().await != primary, on_primary);
        waits.push(written.longest_wait);
    }
    goal(&format!("median longest wait: {how}"), median(waits), Duration::from_secs(1));
}

async fn stop_manager(cluster: &Cluster, node: &str) {
    run(cluster, node, &format!("systemctl stop {0}; systemctl start {0}", manager())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_stopped_on_the_primary() {
    costs_no_error("manager stopped on the primary", true, stop_manager).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_is_stopped_on_the_synchronous_standby() {
    costs_no_error("manager stopped on a standby", false, stop_manager).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_is_powered_off() {
    costs_no_error("primary powered off", true, async |cluster, node| {
        // The machine may end before the command does.
        cluster.exec(node, &["systemctl", "poweroff"]).await;
        eventually("it is off", async || equal(cluster.state(node).await, "exited".to_owned()))
            .await;
        cluster.start(node).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_restart_of_pgcm_nor_maintenance_mode_moves_the_primary() {
    let cluster = Cluster::whole().await;
    let (_on, primary) = (switch_on(&cluster).await, cluster.primary().await);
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
    assert_eq!(refused.status, 4, "{refused}");
    let history = run(&cluster, primary, "pgcm history --last 1").await;
    assert!(history.says("refused by") && history.contains("maintenance"), "{history}");
    drop(paused);
    cluster.becomes_whole().await;
    assert_eq!(cluster.status().await["cluster"]["primary"], before);
}
