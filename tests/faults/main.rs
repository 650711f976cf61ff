//! The fault campaign: clients write while nodes, processes, disks and the network between them fail.
//! Afterwards every acknowledged commit must still exist.
//!
//! `make faults` boots a cluster and runs the campaign. CONTRIBUTING.md lists its arguments. The code that
//! chooses faults and judges rounds does no IO, and is tested here without a cluster.

mod campaign;
#[path = "../support/docker/mod.rs"]
mod docker;
mod inject;
mod ledger;
mod options;
mod plan;
mod pods;
mod random;
mod recover;
mod report;
mod seed;
mod verdict;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a cluster; `make faults` runs it"]
async fn no_fault_loses_an_acknowledged_commit() {
    let options = options::Options::from_environment().unwrap();
    let broken = options.broken;
    let cluster = docker::cluster::Cluster::whole().await;
    let rounds = campaign::Campaign::new(cluster, options).run().await.unwrap();
    println!("\n{}", report::table(&rounds));
    for round in &rounds {
        let what = format!("time without commits after the faults of seed {}", round.seed);
        pgcm_testing::goal(&what, round.verdict.without_writes, round.limit);
    }
    if broken {
        // Only lost commits show that the guard is missing. If a program does not start, no commit is lost.
        let lost: usize = rounds.iter().map(report::Round::lost).sum();
        assert!(lost > 0, "the campaign did not see what the broken build loses");
    } else {
        let bad = rounds.iter().filter(|round| !round.went_well());
        let seeds: Vec<_> = bad.map(|round| round.seed.to_string()).collect();
        assert!(seeds.is_empty(), "rounds with these seeds went wrong: {seeds:?}");
    }
}
