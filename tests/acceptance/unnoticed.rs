//! Maintenance that no writer and no reader may notice.

use std::time::Duration;

use pgcm_testing::{eventually, goal};

use crate::{
    CLIENTS,
    docker::{cluster::Cluster, load::Load},
    median,
    readers::{Readers, prepare},
    rounds,
};

pub(crate) async fn run(cluster: &Cluster, node: &str, script: &str) -> String {
    cluster.exec(node, &["bash", "-ec", script]).await.done()
}

/// Does `work` next to writers, and next to readers on both standbys. Nobody gets an error, no commit is lost, and the
/// cluster is whole afterwards. Returns the longest wait of a writer.
pub(crate) async fn unnoticed(cluster: &Cluster, what: &str, work: impl AsyncFnOnce()) -> Duration {
    cluster.may_fail_over().await;
    prepare(cluster, cluster.primary().await).await;
    let readers =
        async || cluster.status().await["cluster"]["readers"].as_array().map_or(0, Vec::len);
    eventually("both standbys serve readers", async || readers().await == 2).await;
    let load = Load::start_paced(cluster, CLIENTS, Duration::from_millis(10)).await;
    let readers = Readers::start(cluster).await;
    load.every_client_commits().await;
    work().await;
    cluster.becomes_whole().await;
    let (written, read) = (load.stop().await, readers.stop().await);
    println!("{what}: {written}; readers waited {:?}", read.longest_wait);
    assert_eq!((&written.errors[..], &read.errors[..]), (&[][..], &[][..]));
    assert_eq!(written.lost(cluster).await, 0, "{written}");
    cluster.nothing_paused().await;
    written.longest_wait
}

/// What is stopped, and what becomes of the primary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stopped {
    /// It moves.
    Primary,
    /// It stays.
    PrimaryInPlace,
    SynchronousStandby,
}

/// Lets `stop_and_start` act on that node several times, [`unnoticed`].
pub(crate) async fn costs_no_error(
    how: &str,
    stopped: Stopped,
    stop_and_start: impl AsyncFn(&Cluster, &str),
) {
    let (cluster, mut waits) = (Cluster::whole().await, Vec::new());
    for round in 1..=rounds() {
        if round > 1 {
            // After its hand-over, a node would serve no readers for a minute.
            run(&cluster, "pg01", "etcdctl del --prefix /postgres/leaving/").await;
        }
        let (primary, standby) = (cluster.primary().await, cluster.next_primary().await);
        let node = if stopped == Stopped::SynchronousStandby { &standby } else { primary };
        let work = async || stop_and_start(&cluster, node).await;
        waits.push(unnoticed(&cluster, &format!("{how}, round {round}"), work).await);
        assert_eq!(cluster.primary().await != primary, stopped == Stopped::Primary);
    }
    let seconds = 1 + u64::from(stopped == Stopped::PrimaryInPlace);
    goal(&format!("median longest wait: {how}"), median(waits), Duration::from_secs(seconds));
}
