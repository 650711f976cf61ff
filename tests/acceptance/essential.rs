//! What every kind of cluster must do: a planned failover, and the loss of the primary's machine, both under load.

use std::time::Duration;

use pgcm_testing::goal;
use serde_json::{Value, json};

use crate::{
    crash::{COROSYNC_S, cost_of_a_crash},
    docker::cluster::{Cluster, added_by_patroni, has_patroni},
    is_plain, median,
    patroni::short_ttl,
    planned::{LONGEST_WAIT, move_under_load},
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
    let longest = *waits.iter().max().unwrap();
    goal("longest wait in any planned failover", longest, LONGEST_WAIT + added_by_patroni());
    goal(
        "longest wait in a usual planned failover",
        median(waits),
        USUAL_WAIT + added_by_patroni(),
    );
    let target = cluster.next_primary().await;
    cluster.fails_over(&["--target", &target]).await;
    let history = ["pgcm", "history", "--last", "1", "--output", "json"];
    let history = cluster.exec("app01", &history).await.done();
    let history: Value = serde_json::from_str(&history).unwrap();
    let change = &history[0]["change"];
    assert_eq!(
        (&change["outcome"], &change["new_primary"]["name"]),
        (&json!("done"), &json!(target))
    );
    assert_eq!(cluster.status().await["cluster"]["primary"]["name"], target);
    let shown = cluster.exec("app01", &["pgcm", "status"]).await.done();
    let of_primary = format!("  {target} (primary)");
    let is_row = |line: &str| line.starts_with("app01") && line.ends_with(&of_primary);
    assert!(shown.lines().any(is_row), "{shown}");
}

#[tokio::test]
async fn killing_the_primary_loses_nothing_and_heals_by_itself() {
    let cluster = Cluster::whole().await;
    let _ttl = if has_patroni() { Some(short_ttl(&cluster).await) } else { None };
    let cost = cost_of_a_crash(&cluster, async |primary| {
        cluster.kill(primary).await.done();
    });
    let (usual_gap, longest_wait) = cost.await;
    let seconds = match (has_patroni(), is_plain()) {
        // Ten more than the ttl.
        (true, _) => [30, 30],
        // The plain cluster has no settings for machines that share their processors.
        (false, true) => [COROSYNC_S + 6; 2],
        (false, false) => [COROSYNC_S + 3, COROSYNC_S + 6],
    };
    let [gap, wait] = seconds.map(Duration::from_secs);
    goal("time without commits after the primary's machine died", usual_gap, gap);
    goal("longest wait after the primary's machine died", longest_wait, wait);
}
