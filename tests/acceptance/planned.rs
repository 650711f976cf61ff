//! Planned failovers: what clients feel of them, what stops them, and what is left when one is killed.

use std::{cell::Cell, time::Duration};

use pgcm_system::clock;
use pgcm_testing::{eventually, goal};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, MACHINES, added_by_patroni},
        load::Load,
        sessions::{Frozen, Transaction},
        state::patient_checks,
    },
    flowing_load,
};

pub(crate) const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// The default of `failover.pause-expiry`.
const EXPIRY: Duration = Duration::from_secs(25);
/// Lets an open transaction keep a failover in the step `pause`, until the test ends one of them.
const PATIENT: &str = "--pause-timeout=24s";

/// One planned failover under load, which costs clients of app01 nothing but a wait: no error, no
/// acknowledged commit, and new logins get in. `round` is for those who read the output. Returns the longest wait.
pub(crate) async fn move_under_load(cluster: &Cluster, round: &str) -> Duration {
    let before = cluster.published_primary().await;
    let load = Load::start(cluster, CLIENTS).await;
    load.every_client_commits().await;
    load.logs_in().await;
    let since = clock::unix_ms();
    let report = cluster.fails_over(&[]).await;
    load.flows().await;
    load.logs_in().await;
    let seen = load.stop().await;
    println!("{round}: {seen}; pgcm held clients for {} ms", report["clients_held_ms"]);
    assert_ne!(cluster.published_primary().await, before, "{round}: {report}");
    assert!(seen.errors.is_empty(), "{round}: {:?}", seen.errors);
    cluster.resumed_without_expiry(since).await;
    assert_eq!(seen.lost(cluster).await, 0, "{round}: {seen}");
    cluster.streams_again(&before).await;
    assert_eq!(cluster.move_constraints().await, 0, "{round}");
    cluster.nothing_paused().await;
    cluster.becomes_whole().await;
    seen.longest_wait
}

#[tokio::test]
async fn a_named_standby_becomes_synchronous_and_then_the_primary() {
    let cluster = Cluster::whole().await;
    let status = cluster.status().await;
    let standbys = status["cluster"]["standbys"].as_array().unwrap();
    let potential = standbys.iter().find(|standby| standby["sync_state"] == "potential").unwrap();
    let target = potential["name"].as_str().unwrap();
    let load = flowing_load(&cluster).await;
    let since = clock::unix_ms();
    cluster.fails_over(&["--target", target]).await;
    let seen = load.stop_without_errors("to a potential standby").await;
    cluster.resumed_without_expiry(since).await;
    let what = "longest wait in a planned failover to a standby that was not synchronous";
    goal(what, seen.longest_wait, LONGEST_WAIT + added_by_patroni());
    assert_eq!(cluster.status().await["cluster"]["primary"]["name"], target);
    cluster.becomes_whole().await;
}

#[tokio::test]
async fn an_open_transaction_stops_the_failover_and_survives_it() {
    let cluster = Cluster::whole().await;
    let before = cluster.published_primary().await;
    let load = Load::start(&cluster, CLIENTS).await;
    cluster.may_fail_over().await;
    let since = clock::unix_ms();
    let blocker = Transaction::open(&cluster).await;
    let brief = ["pgcm", "failover", "--pause-timeout", "1s", &patient_checks()];
    // The checks warn, or refuse, by the transaction's age; here the pause shall meet it.
    let insisting = [&brief[..], &["--override", "open-transactions"]].concat();
    let stopped = cluster.exec("app01", &insisting).await;
    assert_eq!(stopped.status, 6, "{stopped}");
    assert!(stopped.text().contains(&blocker.pid.to_string()), "PID {}: {stopped}", blocker.pid);
    // Clients continue although the transaction is still open.
    cluster.nothing_paused().await;
    let refused = cluster.exec("app01", &brief).await;
    assert_eq!(refused.status, 4, "{refused}");
    assert!(refused.text().contains(&blocker.pid.to_string()), "PID {}: {refused}", blocker.pid);
    blocker.commit().await;
    load.flows().await;
    let seen = load.stop_without_errors("an open transaction").await;
    let expired = cluster.logged("app01", "pause.expire", since).await;
    assert!(expired.is_empty(), "{expired:?}");
    let what = "longest wait if a failover gives up after a pause-timeout of 1 s";
    goal(what, seen.longest_wait, Duration::from_secs(3));
    assert_eq!(cluster.published_primary().await, before);
    assert_eq!(cluster.move_constraints().await, 0);
    cluster.nothing_paused().await;
}

#[tokio::test]
async fn of_two_failovers_at_once_one_moves() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    // The winner waits for this transaction, so it has the lock until the loser has ended.
    let blocker = Cell::new(Some(Transaction::open(&cluster).await));
    let fail_over = async |machine| {
        let ended = cluster.exec(machine, &["pgcm", "failover", PATIENT, &patient_checks()]).await;
        if let Some(blocker) = blocker.take() {
            blocker.commit().await;
        }
        ended
    };
    let (one, two) = tokio::join!(fail_over("app01"), fail_over("pg02"));
    let mut codes = [one.status, two.status];
    codes.sort_unstable();
    assert_eq!(codes, [0, 5], "{one}\n{two}");
    cluster.nothing_paused().await;
    assert_eq!(cluster.move_constraints().await, 0);
}

#[tokio::test]
async fn a_dry_run_prints_the_plan_and_touches_nothing() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    let before = cluster.keys_but_the_view().await;
    let plan = cluster.exec("app01", &["pgcm", "failover", "--dry-run", &patient_checks()]).await;
    assert_eq!(plan.status, 0, "{plan}");
    for word in ["pause", "move", "resume", "app01"] {
        assert!(plan.text().contains(word), "{word} in: {plan}");
    }
    assert_eq!(cluster.keys_but_the_view().await, before);
    assert_eq!(cluster.move_constraints().await, 0);
    cluster.nothing_paused().await;
}

/// Runs a failover with `options` on app01, and kills it at `moment`.
pub(crate) async fn kill_failover(
    cluster: &Cluster,
    options: &str,
    moment: impl Future<Output = ()>,
) {
    let script = format!(
        "pgcm failover {} {options} & echo $! > /tmp/killed.pid; wait $!",
        patient_checks()
    );
    let failover = cluster.try_shell("app01", &script);
    tokio::pin!(failover);
    tokio::select! {
        ended = &mut failover => panic!("the failover has ended by itself: {ended}"),
        () = moment => {}
    }
    cluster.shell("app01", "kill -9 $(cat /tmp/killed.pid)").await;
    let killed = failover.await;
    assert_eq!(killed.status, 137, "{killed}");
}

#[tokio::test]
async fn killing_the_failover_while_paused_gives_traffic_back() {
    let cluster = Cluster::whole().await;
    let load = Load::start(&cluster, CLIENTS).await;
    cluster.may_fail_over().await;
    let blocker = Transaction::open(&cluster).await;
    let paused = eventually("app01 holds its clients", || cluster.is_paused("app01"));
    kill_failover(&cluster, PATIENT, paused).await;
    // The transaction is still open.
    load.flows().await;
    blocker.commit().await;
    let seen = load.stop_without_errors("killed while paused").await;
    assert!(seen.longest_wait > Duration::from_secs(1), "nobody was paused: {seen}");
    let what = "longest wait if the failover is killed while it pauses";
    goal(what, seen.longest_wait, EXPIRY + Duration::from_secs(1));
    cluster.nothing_paused().await;
    assert_eq!(cluster.move_constraints().await, 0);
    // The dead holder's lease has to end first.
    cluster.lock_is_free().await;
    cluster.fails_over(&[]).await;
}

#[tokio::test]
async fn killing_the_failover_while_it_migrates_gives_traffic_back() {
    let cluster = Cluster::whole().await;
    let load = Load::start(&cluster, CLIENTS).await;
    cluster.may_fail_over().await;
    let since = clock::unix_ms();
    let frozen = Frozen::on_the_primary(&cluster).await;
    kill_failover(&cluster, "", cluster.fails_over_at("migrate")).await;
    drop(frozen);
    // Proxies wait for the expiry only if the move, which ends without its coordinator, takes that long.
    for machine in MACHINES {
        let has_logged = async |event| !cluster.logged(machine, event, since).await.is_empty();
        let ends =
            || async { has_logged("pause.abandoned").await || has_logged("pause.expire").await };
        eventually(&format!("{machine} ends the pause by itself"), ends).await;
    }
    load.flows().await;
    let seen = load.stop_without_errors("killed while migrating").await;
    let what = "longest wait if the failover is killed while the primary moves";
    goal(what, seen.longest_wait, EXPIRY + Duration::from_secs(2));
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    cluster.nothing_paused().await;
    // The constraint's lifetime is a minute; whoever sweeps it looks every ten seconds.
    cluster.constraints_are_gone().await;
    cluster.becomes_whole().await;
    cluster.fails_over(&[]).await;
}
