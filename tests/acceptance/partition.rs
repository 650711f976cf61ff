//! A primary whose machine is cut off from the network, but runs.

use std::time::{Duration, Instant};

use pgcm_testing::{eventually_within, goal};

use crate::{
    docker::{
        cluster::{Cluster, RECOVERY, is_debian_12, others},
        sessions::Transaction,
    },
    firewall::{CONNECT, CUT_OFF},
    flowing_load,
};

/// The goal for the time after the cut until a client that waits for an answer gets an error.
const GOAL: Duration = Duration::from_secs(15);

/// Removes all limits from PgBouncer's template, and starts PgBouncer without them.
const WITHOUT_LIMITS: &str = "cd /etc/pgbouncer && cp -p pgbouncer.ini.template kept.template
    sed -i -E '/^(tcp|server)_/d' pgbouncer.ini.template
    while grep -q ^tcp_ pgbouncer.ini; do sleep 0.1; done; systemctl restart pgbouncer";
const WITH_LIMITS: &str = "cd /etc/pgbouncer && mv kept.template pgbouncer.ini.template
    until grep -q ^tcp_ pgbouncer.ini; do sleep 0.1; done; systemctl restart pgbouncer";

/// From now on the fencing devices do not answer.
const BREAK_FENCING: &str =
    "sed -i 's|^socket=.*|socket=/nonexistent|' /usr/sbin/fence_pgcm_docker";
const REPAIR_FENCING: &str =
    "sed -i 's|^socket=.*|socket=/run/docker.sock|' /usr/sbin/fence_pgcm_docker";

#[tokio::test]
async fn a_client_of_a_primary_that_is_cut_off_gets_an_error_within_seconds() {
    let cluster = Cluster::whole().await;
    // PgBouncer 1.18 of Debian 12 cannot end a single client, and always needs its own limits.
    let is_old = is_debian_12();
    if !is_old {
        cluster.shell("app01", WITHOUT_LIMITS).await;
    }
    cut_off_the_primary(&cluster, true).await;
    if !is_old {
        cluster.shell("app01", WITH_LIMITS).await;
    }
    // Nobody is promoted, so only these limits help.
    cut_off_the_primary(&cluster, false).await;
    assert_eq!(cluster.differs().await, None);
}

async fn cut_off_the_primary(cluster: &Cluster, does_fencing_work: bool) {
    // PgBouncer was restarted.
    cluster.becomes_whole().await;
    let address = cluster.published_primary().await;
    let old = cluster.node_at(&address).await;
    let others = others(old);
    let on_others = async |script: &str| {
        for node in &others {
            cluster.shell(node, script).await;
        }
    };
    if !does_fencing_work {
        on_others(BREAK_FENCING).await;
    }
    let load = flowing_load(cluster).await;
    // The primary has received this query, so nothing that TCP would repeat is on its way.
    let waiting = tokio::spawn(Transaction::open(cluster).await.breaks());
    let begun = Instant::now();
    cluster.shell(old, CUT_OFF).await;
    // A machine that is fenced loses the rules earlier.
    let _cut = cluster.afterwards(old, CONNECT);
    eventually_within(RECOVERY, "the client gets an error", || async { waiting.is_finished() })
        .await;
    waiting.await.unwrap();
    let fencing = if does_fencing_work { "works" } else { "fails" };
    let what =
        format!("time until a client of a cut-off primary gets an error, if fencing {fencing}");
    goal(&what, begun.elapsed(), GOAL);
    if !does_fencing_work {
        // Pacemaker promotes nobody before the old primary is off.
        assert_eq!(cluster.published_primary().await, address);
        on_others(REPAIR_FENCING).await;
        // Pacemaker gives up after ten attempts, until something changes.
        cluster.exec(others[0], &["crm_resource", "--cleanup"]).await;
    }
    load.flows().await;
    let seen = load.stop_and_print("primary cut off").await;
    // Nobody has committed on the old primary after another one was published.
    assert_ne!(cluster.published_primary().await, address);
    assert_eq!(seen.lost(cluster).await, 0, "{seen}");
    cluster.start(old).await;
    cluster.becomes_whole().await;
}
