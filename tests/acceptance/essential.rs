//! What every kind of cluster must do: a planned failover, and the loss of the primary's machine, both under load.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{
    crash::cost_of_a_crash,
    docker::cluster::{Cluster, without_hook},
    is_plain, median,
    planned::move_under_load,
    rounds,
};

/// Median of the longest waits of several failovers.
const USUAL_WAIT: Duration = Duration::from_secs(1);

/// Failovers in a row; PGCM_FAILOVERS sets another number than that of all tests.
fn failovers() -> usize {
    let given = std::env::var("PGCM_FAILOVERS").ok().and_then(|given| given.parse().ok());
    given.unwrap_or_else(rounds)
}

#[tokio::test]
async fn planned_failovers_cost_clients_only_latency() {
    let cluster = Cluster::whole().await;
    let mut waits = Vec::new();
    for round in 1..=failovers() {
        waits.push(move_under_load(&cluster, &format!("round {round}")).await);
    }
    let usual = median(waits.clone());
    println!("{} planned failovers: the longest wait is {usual:?} (median)", waits.len());
    assert!(waits.len() < 3 || usual < USUAL_WAIT + without_hook(), "{waits:?}");
    let target = cluster.next_primary().await;
    let moved = cluster.exec("app01", &["pgcm", "failover", "--target", &target]).await;
    assert_eq!(moved.status, 0, "{moved}");
    let history = ["pgcm", "history", "--last", "1", "--output", "json"];
    let history = cluster.exec("app01", &history).await.done();
    let history: Value = serde_json::from_str(&history).unwrap();
    let change = &history[0]["change"];
    assert_eq!(
        (&change["outcome"], &change["new_primary"]["name"]),
        (&json!("done"), &json!(target))
    );
    assert_eq!(cluster.status().await["cluster"]["primary"]["name"], target);
}

#[tokio::test]
async fn killing_the_primary_loses_nothing_and_heals_by_itself() {
    let median = cost_of_a_crash(async |cluster, primary| {
        cluster.kill(primary).await.done();
    });
    let median = median.await;
    println!("machine killed: nobody commits for {median:?} (median)");
    // The plain cluster has no settings for machines that share their processors.
    let limit = Duration::from_secs(if is_plain() { 10 } else { 7 });
    assert!(median < limit, "{median:?}");
}
