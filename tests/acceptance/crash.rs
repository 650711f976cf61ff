//! Primaries that die, and one that is only busy.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pgcm_testing::goal;

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, NODES, is_asynchronous},
        fuse::Fuse,
        load::Load,
        sessions::Crowd,
        watched::WatchedFailover,
    },
    flowing_load, median, rounds,
};

/// With its defaults, Corosync needs this long to notice that one of three machines is lost.
pub(crate) const COROSYNC_S: u64 = 8;
/// Rounds of each kind of crash, at most.
const CRASHES: usize = 3;

/// Kills the primary by `kill`, in some rounds. Nothing is lost, and the cluster is whole again by itself. Every client
/// gets an answer or an error, even one whose query was on its way to the dead machine.
///
/// Returns the median of the times in which nobody commits, and the longest wait of a client.
pub(crate) async fn cost_of_a_crash(
    cluster: &Cluster,
    kill: impl AsyncFn(&'static str),
) -> (Duration, Duration) {
    let (mut gaps, mut longest_wait) = (Vec::new(), Duration::ZERO);
    for round in 1..=rounds().min(CRASHES) {
        let load = Load::start(cluster, CLIENTS).await;
        // From then on a standby may take over.
        cluster.may_fail_over().await;
        let primary = cluster.primary().await;
        load.every_client_commits().await;
        kill(primary).await;
        load.flows().await;
        load.logs_in().await;
        let seen = load.stop().await;
        let lost = seen.lost(cluster).await;
        println!("round {round}, {primary}: {seen}, {lost} lost");
        gaps.push(seen.longest_gap());
        longest_wait = longest_wait.max(seen.longest_wait);
        assert_eq!(seen.unanswered(), 0, "{seen}");
        // An asynchronous cluster does not promise this.
        assert!(lost == 0 || is_asynchronous(), "{lost} commits are lost: {seen}");
        cluster.start(primary).await;
        cluster.becomes_whole().await;
        // It streams, and may have been rewound: it must hold what the others hold.
        assert_eq!(cluster.differs().await, None, "round {round}");
    }
    (median(gaps), longest_wait)
}

#[tokio::test]
async fn a_dead_postmaster_loses_nothing_and_heals_by_itself() {
    let cluster = Cluster::whole().await;
    let cost = cost_of_a_crash(&cluster, async |primary| cluster.kill_postmaster(primary).await);
    let (usual_gap, longest_wait) = cost.await;
    goal("time without commits after the postmaster died", usual_gap, Duration::from_secs(4));
    goal("longest wait after the postmaster died", longest_wait, Duration::from_secs(10));
}

/// How long after clients have continued the new primary dies, in ms.
const LATER: [u64; 5] = [50, 0, 300, 100, 1000];

/// Its first commits have a second copy, which takes over. The dead machine stays off meanwhile.
#[tokio::test]
async fn a_new_primary_that_dies_at_once_is_replaced() {
    for (round, later) in LATER.iter().copied().cycle().take(rounds()).enumerate() {
        let cluster = Cluster::whole().await;
        let target = cluster.next_primary().await;
        let fuse = Fuse::of(&cluster, &target).await;
        let load = flowing_load(&cluster).await;
        cluster.may_fail_over().await;
        let failover = WatchedFailover::resumed(&cluster, &target).await;
        tokio::time::sleep(Duration::from_millis(later)).await;
        let begun = Instant::now();
        fuse.blow().await;
        load.flows().await;
        let away = begun.elapsed();
        let seen = load.stop().await;
        println!(
            "{target} killed {later} ms after clients continued: no commits for {away:?}, {seen}"
        );
        let moved = failover.ends().await;
        assert_eq!(seen.lost(&cluster).await, 0, "{seen}\n{moved}");
        let wanted = Duration::from_secs(COROSYNC_S + 6);
        goal("time without commits after a new primary died", away, wanted);
        cluster.start(&target).await;
        cluster.becomes_whole().await;
        assert_eq!(cluster.differs().await, None, "round {round}");
    }
}

#[tokio::test]
async fn a_busy_primary_is_not_demoted() {
    let cluster = Cluster::whole().await;
    let before = cluster.status().await["cluster"]["primary"].clone();
    // Earlier tests may have left failures.
    cluster.exec("pg01", &["crm_resource", "--cleanup"]).await.done();
    cluster.becomes_whole().await;
    let mut crowd = Crowd::take_all_slots(&cluster).await;
    let primary = before["name"].as_str().unwrap();
    let stop = format!("kill -STOP {}", crowd.pid);
    cluster.shell(primary, &stop).await;
    let stopped = cluster.afterwards(primary, &format!("kill -CONT {}", crowd.pid));
    // Longer than the timeout of a monitor, which is 15 s in the playground.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(crowd.stays_full().await, "a client was thrown out");
        assert_eq!(cluster.published_primary().await, before["address"].as_str().unwrap());
    }
    drop(stopped);
    drop(crowd);
    cluster.becomes_whole().await;
    // A demotion and a promotion in between would have made a new timeline.
    assert_eq!(cluster.status().await["cluster"]["primary"], before);
    let failures = cluster.exec("pg01", &["crm_mon", "-1f"]).await.done();
    assert!(!failures.contains("fail-count"), "{failures}");
}

/// The DC's controller takes the attributes of its node along, in the CIB. A primary without a score would be demoted,
/// and the move to a standby without an address be turned back.
#[tokio::test]
async fn a_controller_that_dies_moves_no_primary_and_turns_no_failover_back() {
    let cluster = Cluster::whole().await;
    let before = cluster.status().await["cluster"]["primary"].clone();
    let load = flowing_load(&cluster).await;
    let mut struck = BTreeSet::new();
    // The oldest controller becomes the DC, so every node has its turn.
    for _ in 0..4 {
        let dc = cluster.dc().await;
        let killed = cluster.kill_controller(dc).await;
        struck.insert(dc);
        cluster.replaces_controller(dc, &killed).await;
        cluster.may_fail_over().await;
        cluster.becomes_whole().await;
        assert_eq!(cluster.status().await["cluster"]["primary"], before, "{dc} was the DC");
    }
    assert_eq!(struck, BTreeSet::from(NODES));
    cluster.fails_over(&[]).await;
    let seen = load.stop().await;
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    assert!(seen.errors.is_empty(), "{seen}: {:?}", seen.errors);
}
