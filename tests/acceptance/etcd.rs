//! What is published, and what happens without etcd.

use std::time::{Duration, Instant};

use pgcm_testing::eventually;

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, NODES},
        load::Load,
    },
};

#[tokio::test]
async fn etcd_crm_mon_and_status_agree() {
    let cluster = Cluster::whole().await;
    let published = cluster.published_primary().await;
    let status = cluster.status().await;
    assert_eq!(status["primary_address"], published.as_str());
    let name = status["cluster"]["primary"]["name"].as_str().unwrap();
    assert_eq!(cluster.address(name).await, published);

    let table = cluster.exec("app01", &["pgcm", "status"]).await.done();
    assert!(table.contains(&format!("{name} ({published})")), "{table}");

    // The resource agent sets some of them only in its next monitor.
    eventually("crm_mon shows the attributes of all nodes", || async {
        let crm_mon = cluster.exec("pg01", &["crm_mon", "-Afr", "-1"]).await.done();
        has_all_attributes(&crm_mon).then_some(()).ok_or(crm_mon)
    })
    .await;
}

fn has_all_attributes(crm_mon: &str) -> bool {
    let names = ["Postgresql-status", "Postgresql-data-status", "master-Postgresql"];
    let shown: Vec<&str> =
        crm_mon.lines().filter_map(|line| line.split_once(": ")).map(|(_, v)| v.trim()).collect();
    let of_standbys = match std::env::var("PGCM_MODE").as_deref() {
        Ok("quorum") => ["HS:quorum", "STREAMING|QUORUM"].as_slice(),
        _ => &["HS:sync", "HS:potential", "STREAMING|SYNC", "STREAMING|POTENTIAL"],
    };
    let baseline = crm_mon.lines().find(|line| line.contains("Postgresql-master-baseline"));
    let digits = baseline.and_then(|line| line.trim().rsplit(' ').next()).unwrap_or_default();
    names.iter().all(|name| crm_mon.matches(name).count() == NODES.len())
        && ["PRI", "LATEST"].iter().chain(of_standbys).all(|value| shown.contains(value))
        && digits.len() == 16
        && digits.bytes().all(|b| b.is_ascii_hexdigit())
}

#[tokio::test]
async fn losing_all_of_etcd_costs_clients_nothing() {
    let cluster = Cluster::whole().await;
    let load = Load::start(&cluster, CLIENTS).await;
    let outage = Instant::now();
    let stopped = cluster.stop_etcd().await;
    let refused = cluster.exec("app01", &["pgcm", "failover"]).await;
    assert_eq!(refused.status, 3, "{refused}");
    // Longer than any lease, any limit of a call and any expiry in the playground.
    tokio::time::sleep(Duration::from_secs(30).saturating_sub(outage.elapsed())).await;
    load.flows().await;
    let seen = load.stop_without_errors("etcd away").await;
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    drop(stopped);
    cluster.becomes_whole().await;
    cluster.fails_over(&[]).await;
}
