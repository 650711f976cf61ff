//! pgcm's promises, kept by a real cluster in Docker under load.
//!
//! The cluster must run already, under the name in `PGCM_CLUSTER`. The tests share it and run one after the other; each
//! begins by waiting until the cluster is whole. They are chosen by module: [`essential`] is for every kind of cluster.

#[path = "../support/docker/mod.rs"]
mod docker;
mod firewall;
mod interruptions;
#[path = "../support/switch.rs"]
mod switch;

mod access;
mod ancestor;
mod applications;
mod barred;
mod chained;
mod checks;
mod cost;
mod crash;
mod escort;
mod essential;
mod etcd;
mod events;
mod hand_over;
mod obstacles;
mod outage;
mod overload;
mod partition;
mod patroni;
mod planned;
mod pools;
mod readers;
mod rebuild;
mod rejoin;
mod restart;
mod settings;
mod unnoticed;
mod update;
mod upgrade;

use std::time::Duration;

use docker::{cluster::Cluster, load::Load};

const CLIENTS: usize = 8;

/// Starts the usual clients, and waits until commits flow.
async fn flowing_load(cluster: &Cluster) -> Load {
    let load = Load::start(cluster, CLIENTS).await;
    load.flows().await;
    load
}

/// The same, but the clients that commit single rows begin one only every `pace`.
async fn flowing_paced_load(cluster: &Cluster, pace: Duration) -> Load {
    let load = Load::start_paced(cluster, CLIENTS, pace).await.with_transactions(cluster).await;
    load.flows().await;
    load
}

/// Whether the cluster has Debian's own configuration (`CLUSTER=plain`).
fn is_plain() -> bool {
    std::env::var("PGCM_PLAIN").is_ok_and(|plain| !plain.is_empty())
}

/// How often the primary is moved; a short run sets PGCM_ROUNDS.
fn rounds() -> usize {
    std::env::var("PGCM_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(3)
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
