//! Patroni's `failsafe_mode` keeps the primary while etcd is down, if every member's API answers in time.

use std::time::{Duration, Instant};

use pgcm_testing::{equal, eventually};
use serde_json::{Value, json};

use super::{members_use, patch};
use crate::{
    CLIENTS,
    docker::{
        cluster::{Afterwards, Cluster, NODES},
        load::Load,
    },
};

const PACE: Duration = Duration::from_millis(50);
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Since this release the API has only five threads, which pgcm could keep busy.
const FEW_THREADS: [u32; 3] = [4, 1, 1];

/// How long etcd is down; a short run sets PGCM_OUTAGE.
fn outage() -> Duration {
    humantime::parse_duration(std::env::var("PGCM_OUTAGE").as_deref().unwrap_or("5m")).unwrap()
}

async fn ask(cluster: &Cluster, node: &str, path: &str) -> Value {
    let answer = cluster.exec(node, &["curl", "-sSf", &format!("localhost:8008{path}")]).await;
    serde_json::from_str(&answer.stdout).unwrap_or_default()
}

/// Switches `failsafe_mode` on, until the result is dropped. Waits until the members know each other.
pub(super) async fn switch_on(cluster: &Cluster) -> Afterwards<'_> {
    let off = cluster.afterwards("pg01", &patch(&json!({"failsafe_mode": null})));
    cluster.shell("pg01", &patch(&json!({"failsafe_mode": true}))).await;
    members_use(cluster, "/failsafe_mode", &json!(true)).await;
    for node in NODES {
        eventually(&format!("{node} knows all members without etcd"), || async {
            let members = ask(cluster, node, "/failsafe").await;
            equal(members.as_object().map_or(0, serde_json::Map::len), NODES.len())
        })
        .await;
    }
    off
}

#[tokio::test]
#[ignore = "takes five minutes, and needs DEBIAN=sid; a part of `make test-all` runs it"]
async fn with_failsafe_mode_a_long_outage_of_etcd_costs_clients_nothing() {
    let cluster = Cluster::whole().await;
    let version = super::version(&cluster).await;
    assert!(
        version[..] >= FEW_THREADS[..],
        "Patroni {version:?} is too old for this: use DEBIAN=sid"
    );

    let _failsafe = switch_on(&cluster).await;
    let primary = cluster.primary().await;
    let timeline = cluster.timeline(primary).await.unwrap();
    let load = Load::start_paced(&cluster, CLIENTS, PACE).await.with_transactions(&cluster).await;
    load.every_client_commits().await;

    let stopped = cluster.stop_etcd().await;
    let begun = Instant::now();
    while begun.elapsed() < outage() {
        tokio::time::sleep(LOOK_EVERY).await;
        let (now, after_s) = (cluster.timeline(primary).await, begun.elapsed().as_secs());
        assert_eq!(now, Ok(timeline), "{primary} was demoted after {after_s} s without etcd");
    }
    load.flows().await;
    drop(stopped);
    cluster.becomes_whole().await;
    cluster.may_fail_over().await;
    load.flows().await;

    let seen = load.stop().await;
    println!("Patroni {version:?}, etcd down for {} s: {seen}", outage().as_secs());
    assert_eq!(cluster.timeline(primary).await, Ok(timeline), "after etcd has returned");
    assert!(seen.errors.is_empty(), "{:?}", seen.errors);
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
}
