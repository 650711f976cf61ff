//! A failover on a real cluster, and what it needs, interrupted in its course: a table of victims, each
//! struck at a step. `tests/interruptions` has the finer places, without Pacemaker.
//!
//! `make interruptions` runs all rows, `ROWS="kill-dc@migrate proxy"` those whose names contain a word.

mod victims;

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use pgcm_testing::{eventually_within, goal};

use crate::{
    docker::{
        cluster::{Cluster, NODES, RECOVERY, has_patroni},
        held::HeldFailover,
        state::REFUSED,
    },
    flowing_paced_load,
    interruptions::victims::{Machines, VICTIMS, Victim, strike},
    patroni::run_before_stop,
};

/// A machine that is off is switched on again after so long, as one that boots.
const BOOT: Duration = Duration::from_secs(12);

const STEPS: [&str; 5] = ["pause", "migrate", MOVING, "follow", "resume"];
/// In the middle of `migrate`: Patroni has the request, which nobody can take back, and has not carried it out yet.
const MOVING: &str = "moving";

/// The steps that the lock tells, in their order.
const TOLD: [&str; 6] = ["lock", "prepare", "pause", "migrate", "follow", "resume"];

#[tokio::test]
#[ignore = "takes a while; run by `make interruptions`"]
async fn interrupting_what_a_failover_needs_costs_clients_only_time() {
    let asked = std::env::var("ROWS").unwrap_or_default();
    let words = if asked.is_empty() { "all" } else { &asked };
    let mut rows = 0;
    for (name, victim) in VICTIMS.into_iter().filter(|(_, victim)| victim.exists()) {
        for step in STEPS.into_iter().filter(|step| *step != MOVING || has_patroni()) {
            let row = format!("{name}@{step}");
            if words == "all" || words.split_whitespace().any(|word| row.contains(word)) {
                interrupt(&row, victim, step).await;
                rows += 1;
            }
        }
    }
    assert!(rows > 0, "no row is called any of: {words}");
}

async fn interrupt(row: &str, victim: Victim, step: &str) {
    let cluster = Cluster::whole().await;
    if has_patroni() {
        // Otherwise the move would often have ended before the failover is held again.
        let slowly = if step == MOVING { " -- sleep 1" } else { "" };
        run_before_stop(&cluster, &format!("/usr/bin/pgcm before-stop{slowly}")).await;
    }
    let machines = Machines::at(&cluster, step).await;
    // At full speed they would take the processors that everything else here needs.
    let load = flowing_paced_load(&cluster, Duration::from_millis(50)).await;
    // When it is held in `migrate`, the request may be on its way already.
    let held_at = if step == MOVING { "pause" } else { step };
    let failover = hold(&cluster, row, held_at).await;
    if step == MOVING {
        until_requested(&cluster, &failover, &machines.primary).await;
    }
    let begun = failover.step().await;
    let struck = Instant::now();
    strike(&cluster, &failover, victim, &machines).await;
    if victim == Victim::FreezeCoordinator {
        // Clients continue while it still stands still.
        load.flows().await;
    }
    failover.signal("CONT").await;
    let ended_and_flowing = async {
        let ended = failover.ends().await;
        load.flows().await;
        (ended, struck.elapsed())
    };
    // A new primary that dies before it has a standby is waited for (docs/limits.md), and with it the failover
    // waits for its old one.
    let ((code, report), flowing) = tokio::select! {
        done = ended_and_flowing => done,
        never = keep_on(&cluster) => match never {},
    };
    tokio::time::sleep(victim.lasts().saturating_sub(struck.elapsed())).await;
    switch_on(&cluster).await;
    cluster.becomes_whole().await;
    if has_patroni() {
        outlast_late_switchover(&cluster).await;
    }
    let whole = struck.elapsed();
    let seen = load.stop().await;
    println!(
        "{row}: held in {begun}, ended with {code}, flows after {:.1} s, whole after {:.1} s; {seen}",
        flowing.as_secs_f64(),
        whole.as_secs_f64(),
    );
    assert_eq!(seen.lost(&cluster).await, 0, "{row}: {seen}");
    goal(&format!("time without commits after {row}"), seen.longest_gap(), victim.goal());
    if !victim.breaks_connections() {
        assert!(seen.errors.is_empty(), "{row}: {:?}\n{report}", seen.errors);
    }
    cluster.nothing_paused().await;
    cluster.constraints_are_gone().await;
    if has_patroni() {
        nothing_armed(&cluster).await;
    }
    // Without etcd, a failover that has not held anybody yet just ends.
    let may_be_unanswered = step == "pause" && victim.silences_etcd(&machines);
    is_in_history(&cluster, row, victim, &begun, may_be_unanswered).await;
    // Whoever was the DC is being replaced, perhaps.
    cluster.fails_over(&[]).await;
}

/// Waits until Patroni has no request to switch over, and the cluster is whole after that.
async fn outlast_late_switchover(cluster: &Cluster) {
    eventually_within(RECOVERY, "Patroni has no request to switch over", || async {
        let read = cluster.exec("pg01", &["etcdctl", "get", "--prefix", "/service/"]).await;
        // Each key is followed by its value. Patroni leaves an empty object in this one.
        let request = read.stdout.lines().skip_while(|key| !key.ends_with("/failover")).nth(1);
        let is_open = request.is_some_and(|it| it.contains("leader"));
        if read.status == 0 && !is_open { Ok(()) } else { Err(read) }
    })
    .await;
    cluster.becomes_whole().await;
}

/// Makes sure that `pgcm status` tells how the failover ended that was struck in the step `begun`.
async fn is_in_history(
    cluster: &Cluster,
    row: &str,
    victim: Victim,
    begun: &str,
    may_be_unanswered: bool,
) {
    let mut told = cluster.status().await["last_failover"].clone();
    let history = cluster.history().await;
    // A switchover that Patroni carries out late has an entry of its own, after that of the failover.
    if victim.may_delay_patroni()
        && told["holder"].as_str().is_some_and(|it| it.contains("by the cluster manager"))
    {
        println!("{row}: Patroni has switched over late");
        assert_eq!(told["outcome"], "done", "{row}: {told}");
        let changes = history.iter().map(|it| &it["change"]).filter(|it| it["kind"] == "planned");
        let earlier = changes.filter(|it| it["started_at"] != told["started_at"]);
        told = earlier.max_by_key(|it| it["started_at"].as_str()).unwrap().clone();
    }
    let outcome = told["outcome"].as_str().unwrap_or_default();
    let mut changes = history.iter().map(|it| &it["change"]);
    let change = changes.find(|it| it["started_at"] == told["started_at"]);
    let change = change.unwrap_or_else(|| panic!("{row}: {told} is not in {history:#?}"));
    let has_held = change["clients_held_ms"].is_u64();
    assert!(has_held || outcome != "done", "{row}: {change}");
    let known = ["done", "put_back", "needs_hands", "unfinished"].contains(&outcome)
        || (may_be_unanswered && outcome == "unanswered" && !has_held);
    assert!(
        known && told["holder"].as_str().unwrap_or_default().contains("app01"),
        "{row}: {told}"
    );
    if victim == Victim::KillCoordinator {
        // It stood still before it could tell, or in a step that is told only if it lasts.
        let before = TOLD.iter().position(|told| *told == begun).unwrap_or(TOLD.len() - 1);
        let known = TOLD[..=before].iter().any(|known| told["step"] == **known);
        assert!(outcome == "unfinished" && known, "{row}: {told}");
    }
}

/// Begins a failover and holds it at `step`. Tries again after a refusal, which touches nothing: the cluster may still
/// be recovering from the row before.
async fn hold<'a>(cluster: &'a Cluster, row: &str, step: &str) -> HeldFailover<'a> {
    eventually_within(RECOVERY, "no check refuses a failover", || async {
        HeldFailover::at(cluster, step, "8s").await.inspect_err(|(code, report)| {
            assert_eq!(*code, REFUSED, "{row} ended before {step}: {report}");
            println!("{row}: refused, tries again");
        })
    })
    .await
}

/// Lets the failover go on until Patroni has its request, and holds it again.
async fn until_requested(cluster: &Cluster, failover: &HeldFailover<'_>, primary: &str) {
    let request = &format!("/run/pgcm/patroni-request-{primary}-5432");
    // One that Patroni never answered stays there.
    cluster.exec(primary, &["rm", "-f", request.as_str()]).await.done();
    let wait = format!("until [ -e {request} ]; do sleep 0.01; done");
    tokio::join!(cluster.shell(primary, &wait), failover.signal("CONT"));
    failover.signal("STOP").await;
}

/// Makes sure that Patroni's `before_stop` would stop no Postgres now.
async fn nothing_armed(cluster: &Cluster) {
    let ask = "runuser -u postgres -- pgcm before-stop
        runuser -u postgres -- psql -XAtqc 'SELECT 1' postgres";
    cluster.shell_on_nodes(ask).await;
}

async fn keep_on(cluster: &Cluster) -> Infallible {
    loop {
        switch_on(cluster).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Switches on the machines that are off, those that were fenced as well.
async fn switch_on(cluster: &Cluster) {
    for node in NODES {
        while let Some(off) = cluster.off_for(node).await {
            if off >= BOOT {
                cluster.start(node).await;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}
