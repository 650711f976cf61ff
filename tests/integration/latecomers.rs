//! Agents that come while a failover is about to begin, against a real etcd and simulated agents.

use crate::support;

use pgcm_testing::Says;
use support::{
    etcd::put,
    failover::start,
    fake_cluster::Fault,
    pgcm::{Pgcm, end},
};

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_registers_during_the_checks_is_checked_too() {
    let (server, etcd, cluster) = start().await;
    cluster.publish_address().await;
    let pgcm = Pgcm::new(&server);
    cluster.fault("check", Fault::Waits);
    let running = pgcm.start(&["failover"]);
    cluster.is_called("check", 1).await;
    let value = serde_json::json!({
        "host": "app02", "kind": "proxy", "api": "127.0.0.1:1", "version": "0.1.0",
    });
    put(&etcd, "/agents/app02/proxy", &value.to_string()).await;
    cluster.heal();
    let (status, stdout, stderr) =
        tokio::task::spawn_blocking(|| end(running)).await.expect("ends");
    assert_eq!(status, 4, "{stdout}{stderr}");
    // Nothing answers there.
    assert!(
        stdout.says("refused: app02/proxy") && stdout.contains("[agent-health]"),
        "{stdout}{stderr}"
    );
    assert!(cluster.changes().is_empty(), "{:?}", cluster.changes());
    assert!(etcd.get("/failover").await.expect("etcd answers").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_are_paused_only_if_they_have_come_to_the_primary_since_the_checks() {
    for have_come in [false, true] {
        let (server, _etcd, cluster) = start().await;
        cluster.publish_address().await;
        cluster.only_readers_at(Some("app01/proxy"));
        cluster.fault("prepare", Fault::Waits);
        let pgcm = Pgcm::new(&server);
        let running = pgcm.start(&["failover"]);
        cluster.is_called("prepare", 1).await;
        cluster.only_readers_at((!have_come).then_some("app01/proxy"));
        cluster.heal();
        let (status, stdout, stderr) =
            tokio::task::spawn_blocking(|| end(running)).await.expect("ends");
        assert_eq!(status, 0, "{stdout}{stderr}");
        let changes = cluster.changes();
        let is_paused = changes.iter().any(|it| it.contains("app01") && it.contains("pause"));
        assert_eq!(is_paused, have_come, "{changes:?}");
    }
}
