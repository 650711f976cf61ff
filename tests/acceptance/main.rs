//! The promises of DESIGN.md, kept by a real cluster in Docker under load.
//!
//! `make acceptance` boots the cluster under a name of its own, so that a playground that somebody has
//! running is left alone. The tests share it and run one after the other; each begins by waiting until
//! the cluster is whole.

#![expect(clippy::unwrap_used, reason = "a test may end at the first surprise")]

#[path = "../support/docker/mod.rs"]
mod docker;
mod interruptions;

mod access;
mod chained;
mod checks;
mod cost;
mod crash;
mod essential;
mod etcd;
mod events;
mod obstacles;
mod partition;
mod patroni;
mod planned;
mod pools;
mod readers;
mod settings;

use std::time::Duration;

const CLIENTS: usize = 8;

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
