//! Runs the resource agent's actions against real Postgres instances, without a cluster.
//!
//! Pacemaker's tools work on a CIB in a file. The tests run as root, as the agent does.

mod address;
mod asynchronous;
mod busy;
mod cib;
mod cluster;
mod configuration;
mod conformance;
mod crash;
mod duplicate;
mod examples;
mod full_disk;
mod hanging;
mod insufficient;
mod layout;
mod logical_slots;
mod login_trigger;
mod logins;
mod matrix;
mod obstacles;
mod power;
mod process;
mod quorum;
mod rejoin;
mod second_copy;
mod security;
mod slots;
mod switchover;
mod sync;
mod tail;
mod timelines;
mod tls;
mod unfinished;
mod unstartable;
mod validation;

use std::time::Duration;

use cluster::{Cluster, eventually};

const PROBE: &[(&str, &str)] = &[("OCF_RESKEY_CRM_meta_interval", "0")];
const SECONDS: Duration = Duration::from_secs(20);

#[track_caller]
fn attributes(cluster: &Cluster, node: &str, status: &str, data: &str, score: &str) {
    let value = |name| cluster.attribute(node, name).unwrap_or_default();
    assert_eq!(
        [value("Postgresql-status"), value("Postgresql-data-status"), value("master-Postgresql")],
        [status, data, score],
        "{node}"
    );
}

/// Waits until `node` streams from a server that is not in recovery.
fn follows(cluster: &Cluster, primary: &str, node: &str) {
    // Pacemaker runs it at once after a promotion.
    cluster.act(primary, "monitor").with(8);
    eventually(SECONDS, &format!("{node} streams from {primary}"), || {
        cluster.act(node, "monitor").with(0);
        cluster.streaming(primary, node) == 1
    });
}
