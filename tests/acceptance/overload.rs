//! Planned failovers with Pacemaker on machines that are far too busy. A slow machine is not a broken one.

use std::{collections::BTreeSet, convert::Infallible, fs, time::Duration};

use pgcm_testing::eventually_within;
use serde_json::Value;

use crate::{
    CLIENTS,
    docker::{
        cluster::{Afterwards, Cluster, MACHINES, RECOVERY},
        load::Load,
        state::patient_checks,
    },
};

const PACE: Duration = Duration::from_millis(100);
/// How often a failover may end without a move, before the test gives up.
const TRIES: usize = 10;
/// Well below the minute after which Pacemaker forgets a failed action.
const LOOK_EVERY: Duration = Duration::from_secs(15);

/// Runs a busy loop for each argument. A loop rests while the load average is above its argument, in hundredths.
const LOOPS: &str = "for limit; do
        while read -r load _ < /proc/loadavg; do [ \"${load/./}\" -lt \"$limit\" ] || sleep 1; done &
    done
    wait";

fn given(variable: &str, default: u32) -> u32 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

/// The load average of the last minute. The containers share it with this machine.
fn load_average() -> f64 {
    fs::read_to_string("/proc/loadavg").unwrap().split(' ').next().unwrap().parse().unwrap()
}

/// Keeps the load average a little above `wanted`, until the result is dropped.
///
/// The loops run in the containers. Outside, Linux could give all containers together the share of a single loop.
async fn overload(cluster: &Cluster, wanted: u32) -> Vec<Afterwards<'_>> {
    let mut running = Vec::new();
    for (first, machine) in MACHINES.into_iter().enumerate() {
        // The limits differ, so that the loops do not all rest at once.
        let numbers = (1..=wanted + 4).skip(first).step_by(MACHINES.len());
        let limits: Vec<String> = numbers.map(|n| (wanted * 100 + n * 12).to_string()).collect();
        // systemd would replace the script's variables itself.
        let script = LOOPS.replace('$', "$$");
        let mut command = vec!["systemd-run", "--unit=busy", "--property=RuntimeMaxSec=4h"];
        command.extend(["--collect", "bash", "-c", &script, "bash"]);
        command.extend(limits.iter().map(String::as_str));
        running.push(cluster.afterwards(machine, "systemctl stop busy"));
        cluster.exec(machine, &command).await.done();
    }
    running
}

async fn assert_no_failed_action(cluster: &Cluster) {
    let xml = cluster.exec("pg01", &["crm_mon", "--output-as=xml"]).await.done();
    let failures: Vec<&str> = xml.lines().filter(|line| line.contains("<failure ")).collect();
    assert!(failures.is_empty(), "at load {}: {failures:#?}", load_average());
}

async fn watch_for_failed_actions(cluster: &Cluster) -> Infallible {
    loop {
        assert_no_failed_action(cluster).await;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The primary and its timeline, once the cluster is whole.
async fn settled(cluster: &Cluster) -> (&'static str, u32) {
    cluster.becomes_whole().await;
    let primary = cluster.primary().await;
    (primary, cluster.timeline(primary).await.unwrap())
}

/// Runs one failover under load. Returns whether the primary has moved.
async fn attempt(cluster: &Cluster, wanted: u32, known: &BTreeSet<String>) -> bool {
    let (old, timeline) = settled(cluster).await;
    let clients = Load::start_paced(cluster, CLIENTS, PACE).await.with_transactions(cluster).await;
    clients.every_client_commits().await;
    let before = eventually_within(RECOVERY, "the load is as high as wanted", || async {
        let load = load_average();
        if load >= f64::from(wanted) { Ok(load) } else { Err(load) }
    });
    let before = before.await;
    let command = ["pgcm", "failover", "--output", "json", &patient_checks()];
    let ended = cluster.exec("app01", &command).await;
    let report: Value = serde_json::from_str(&ended.stdout).unwrap_or_default();
    println!("  exit code {} at load {before} to {}", ended.status, load_average());
    if ended.status != 0 {
        println!("  stopped: {}", report["stopped"]);
    }
    let (new, new_timeline) = settled(cluster).await;
    clients.flows().await;
    let seen = clients.stop().await;
    println!("  {old} to {new}: {seen}; pgcm held clients for {} ms", report["clients_held_ms"]);
    for error in seen.errors.iter().collect::<BTreeSet<_>>().into_iter().take(5) {
        println!("  a client saw: {error}");
    }

    let has_moved = new != old;
    assert_eq!(seen.lost(cluster).await, 0, "{seen}");
    assert_eq!(new_timeline, timeline + u32::from(has_moved), "a primary was demoted: {ended}");
    assert_no_failed_action(cluster).await;
    // Exit code 7 leaves open whether the primary moves.
    let fits = if has_moved { [0, 7].as_slice() } else { &[3, 4, 5, 6, 7] };
    assert!(fits.contains(&ended.status), "from {old} to {new}: {ended}");
    let mut entries = cluster.history().await;
    entries.retain(|entry| !known.contains(&entry["key"].to_string()));
    let is_planned = |entry: &Value| entry["change"]["kind"] == "planned";
    assert!(entries.iter().all(is_planned), "{entries:#?}");
    let is_this_move = |entry: &Value| {
        let primary = &entry["change"]["new_primary"];
        primary["name"] == new && primary["timeline"] == new_timeline
    };
    assert!(!has_moved || entries.iter().any(is_this_move), "the move is missing: {entries:#?}");
    has_moved
}

/// A short run sets PGCM_FAILOVERS and PGCM_LOAD.
#[tokio::test]
#[ignore = "stalls the whole machine; a part of `make test-all` runs it"]
async fn planned_failovers_on_overloaded_machines_demote_no_working_primary() {
    let (moves, wanted) = (given("PGCM_FAILOVERS", 10), given("PGCM_LOAD", 40));
    let cluster = Cluster::whole().await;
    let known = cluster.history().await.iter().map(|entry| entry["key"].to_string()).collect();
    let first = settled(&cluster).await.1;
    let _loops = overload(&cluster, wanted).await;
    let failovers = async {
        let mut in_vain = 0;
        for number in 1..=moves {
            println!("failover {number} of {moves}");
            let mut tries = 1;
            while !attempt(&cluster, wanted, &known).await {
                assert!(tries < TRIES, "{TRIES} failovers in a row have not moved the primary");
                (tries, in_vain) = (tries + 1, in_vain + 1);
            }
        }
        println!("{moves} moves at load {wanted}; {in_vain} more failovers ended without a move");
    };
    tokio::select! {
        () = failovers => {}
        never = watch_for_failed_actions(&cluster) => match never {},
    }
    assert_eq!(settled(&cluster).await.1, first + moves, "a primary was demoted between two moves");
}
