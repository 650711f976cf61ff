//! Primaries that die, and one that is only busy.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, NODES},
        fuse::Fuse,
        load::Load,
        sessions::Crowd,
        watched::WatchedFailover,
    },
    median, rounds,
};

const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// Rounds of each kind of crash, at most.
const CRASHES: usize = 3;

/// What killing the primary by `kill` costs: the time in which nobody commits, median of some rounds.
/// Nothing is lost, and the cluster is whole again by itself. No client waits much longer than the others, not even one
/// whose query was on its way to the dead machine.
pub(crate) async fn cost_of_a_crash(kill: impl AsyncFn(&Cluster, &'static str)) -> Duration {
    let mut gaps = Vec::new();
    for round in 1..=rounds().min(CRASHES) {
        let cluster = Cluster::whole().await;
        let address = cluster.published_primary().await;
        let primary = cluster.node_at(&address).await;
        let load = Load::start(&cluster, CLIENTS).await;
        load.flows().await;
        kill(&cluster, primary).await;
        load.flows_again(Duration::from_secs(15)).await;
        let seen = load.stop().await;
        println!("round {round}, {primary}: nobody commits for {:?}, {seen}", seen.longest_gap());
        gaps.push(seen.longest_gap());
        assert!(seen.longest_wait < LONGEST_WAIT, "{seen}");
        assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
        if cluster.state(primary).await != "running" {
            cluster.start(primary).await;
        }
        cluster.becomes_whole(Duration::from_secs(150)).await;
        // It streams, and may have been rewound: it must hold what the others hold.
        assert_eq!(cluster.differs(Duration::from_secs(20)).await, None, "round {round}");
    }
    median(gaps)
}

#[tokio::test]
async fn a_dead_postmaster_costs_clients_a_few_seconds() {
    let median = cost_of_a_crash(async |cluster, primary| {
        let kill = "kill -9 $(head -1 /var/lib/postgresql/*/main/postmaster.pid)";
        cluster.exec(primary, &["bash", "-c", kill]).await.done();
    });
    let median = median.await;
    println!("postmaster killed: nobody commits for {median:?} (median)");
    assert!(median < Duration::from_secs(4), "{median:?}");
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
        let load = Load::start(&cluster, CLIENTS).await;
        load.flows().await;
        let failover = WatchedFailover::resumed(&cluster, &target).await;
        tokio::time::sleep(Duration::from_millis(later)).await;
        let begun = Instant::now();
        fuse.blow().await;
        load.flows_again(Duration::from_secs(60)).await;
        let away = begun.elapsed();
        let seen = load.stop().await;
        println!(
            "{target} killed {later} ms after clients continued: no commits for {away:?}, {seen}"
        );
        let moved = failover.ends().await;
        assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
        assert!(away < Duration::from_secs(10), "{away:?}: {moved}");
        cluster.start(&target).await;
        cluster.becomes_whole(Duration::from_secs(150)).await;
        assert_eq!(cluster.differs(Duration::from_secs(20)).await, None, "round {round}");
    }
}

#[tokio::test]
async fn a_busy_primary_is_not_demoted() {
    let cluster = Cluster::whole().await;
    let before = cluster.status().await["cluster"]["primary"].clone();
    let crowd = Crowd::take_all_slots(&cluster).await;
    let primary = before["name"].as_str().unwrap();
    let stop = format!("kill -STOP {}", crowd.pid);
    cluster.exec(primary, &["sh", "-c", &stop]).await.done();
    // Longer than the timeout of a monitor, which is 15 s in the playground.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(crowd.is_full().await, "there are slots left");
        assert_eq!(cluster.published_primary().await, before["address"].as_str().unwrap());
    }
    let go_on = format!("kill -CONT {}", crowd.pid);
    cluster.exec(primary, &["sh", "-c", &go_on]).await.done();
    drop(crowd);
    cluster.becomes_whole(Duration::from_secs(30)).await;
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
    let load = Load::start(&cluster, CLIENTS).await;
    load.flows().await;
    let mut struck = BTreeSet::new();
    // The oldest controller becomes the DC, so every node has its turn.
    for _ in 0..4 {
        let dc = cluster.dc().await;
        let killed = cluster.kill_controller(dc).await;
        struck.insert(dc);
        cluster.replaces_controller(dc, &killed, Duration::from_secs(60)).await;
        cluster.may_fail_over(Duration::from_secs(60)).await;
        cluster.becomes_whole(Duration::from_secs(30)).await;
        assert_eq!(cluster.status().await["cluster"]["primary"], before, "{dc} was the DC");
    }
    assert_eq!(struck, BTreeSet::from(NODES));
    cluster.exec("app01", &["pgcm", "failover"]).await.done();
    let seen = load.stop().await;
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    assert!(seen.errors.is_empty(), "{seen}: {:?}", seen.errors);
}
