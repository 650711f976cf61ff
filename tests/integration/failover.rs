//! The steps of a planned failover against a real etcd and agents that can be told to fail.

use crate::support;

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use pgcm::{
    exit::Exit,
    model::attempt::LOCK,
    operation::{
        context::Context,
        driver, failover,
        options::OperationOptions,
        progress::{Event, Progress},
        restart::in_place::RestartInPlace,
    },
    store::{Store, history},
};
use pgcm_testing::{Says, goal};
use support::{
    etcd::{client, put, start_etcd},
    eventually,
    failover::{context, is_locked, options, refusal, run, run_until, start},
    fake_cluster::{FakeCluster, Fault},
    margin,
};
use tokio::{sync::Semaphore, task::JoinSet};
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn clients_are_held_app_tier_first_and_freed_before_anything_else_is_put_away() {
    let (_process, etcd, cluster) = start().await;
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert_eq!(cluster.primary(), "pg02");
    let at = |call: &str| cluster.place(call);
    for node in ["pg01", "pg02"] {
        assert!(at(&format!("{node}/supervise prepare")) < at("app01/proxy pause"));
        assert!(at("app01/proxy pause") < at(&format!("{node}/proxy pause")));
        assert!(at(&format!("{node}/proxy pause")) < at("pg01/supervise migrate"));
    }
    for proxy in ["app01/proxy", "pg01/proxy", "pg02/proxy"] {
        assert!(at("pg01/supervise migrate") < at(&format!("{proxy} follow")));
        assert!(at(&format!("{proxy} follow")) < at(&format!("{proxy} resume")));
        assert!(cluster.last_place(&format!("{proxy} resume")) < at("pg01/supervise unmigrate"));
    }
    assert!(cluster.paused().is_empty() && !cluster.has_constraint() && !is_locked(&etcd).await);
    assert!(report.clients_held_ms.is_some() && report.leftovers.is_empty(), "{report}");

    let json = serde_json::to_value(&report).expect("JSON");
    assert_eq!((&json["outcome"], &json["exit_code"]), (&"done".into(), &0.into()), "{json}");
    let history = etcd.get_prefix("/history/").await.expect("etcd answers");
    assert_eq!(history.entries.len(), 1);
    assert!(history.entries[0].value.contains("\"step\":\"verify\""), "{:?}", history.entries);
    let (_, entries, odd) = history::read(&etcd).await.expect("etcd answers");
    assert!(odd.is_empty() && entries[0].change.steps.len() == 9, "{entries:?} {odd:?}");
    assert_eq!(entries[0].change.clients_held_ms, report.clients_held_ms);
    // And back.
    let report = run(&etcd, options("two")).await;
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg01"), "{report}");
}

#[tokio::test]
async fn a_restart_in_place_holds_clients_and_asks_for_no_move() {
    let (_process, etcd, cluster) = start().await;
    let context = context(&etcd, options("one"));
    let in_place = async || driver::run(&context, RestartInPlace::default).await.0;
    let report = in_place().await;
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg01"), "{report}");
    for proxy in ["app01/proxy", "pg01/proxy", "pg02/proxy"] {
        let restart = cluster.place("pg01/supervise restart");
        assert!(cluster.place(&format!("{proxy} pause")) < restart);
        assert!(restart < cluster.place(&format!("{proxy} resume")));
    }
    cluster.fault("restart", Fault::Fail);
    let report = in_place().await;
    assert_eq!(report.exit, Exit::PutBack, "{report}");
    assert!(!cluster.calls().iter().any(|it| it.ends_with("migrate")), "{:?}", cluster.calls());
    assert!(cluster.paused().is_empty() && !is_locked(&etcd).await);
}

/// The agents that held their clients, and for how long.
#[derive(Default)]
struct Clients(Mutex<Vec<(String, Duration, Option<Duration>)>>);

impl Progress for Clients {
    fn report(&self, event: &Event<'_>) {
        let mut clients = self.0.lock().expect("no panic while it is held");
        match *event {
            Event::Paused { agent, took } => clients.push((agent.to_owned(), took, None)),
            Event::Resumed { agent, held } => {
                let paused = clients.iter_mut().find(|(name, ..)| name == agent);
                assert_eq!(paused.expect("it was paused").2.replace(held), None, "{agent}");
            }
            _ => {}
        }
    }
}

#[tokio::test]
async fn the_progress_says_how_long_the_clients_of_each_agent_were_held() {
    let (_process, etcd, _cluster) = start().await;
    let progress = Arc::new(Clients::default());
    let report =
        failover::run(&Context { progress: progress.clone(), ..context(&etcd, options("one")) })
            .await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    let clients = progress.0.lock().expect("no panic while it is held");
    assert_eq!(clients.len(), 3, "{clients:?}");
    for (agent, took, held) in clients.iter() {
        assert!(held.is_some_and(|held| held >= *took), "{agent}: {took:?}, {held:?}");
    }
}

#[tokio::test]
async fn without_a_synchronous_standby_the_primary_moves_only_if_the_operator_chose_that() {
    let (_process, etcd, cluster) = start().await;
    let named = |target: &str| OperationOptions { target: Some(target.into()), ..options("one") };
    cluster.replicates_asynchronously(false).await;
    refusal(&etcd, options("one"), "no-synchronous-standby").await;
    refusal(&etcd, named("pg02"), "target").await;
    assert!(cluster.changes().is_empty());

    cluster.replicates_asynchronously(true).await;
    for (options, primary) in [(options("one"), "pg02"), (named("pg01"), "pg01")] {
        let report = run(&etcd, options).await;
        assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, primary), "{report}");
    }
}

#[tokio::test]
async fn a_synchronous_standby_that_is_just_connecting_again_does_not_prevent_a_failover() {
    for target in [None, Some("pg02".to_owned())] {
        let (_process, etcd, cluster) = start().await;
        cluster.replicates_asynchronously(false).await;
        cluster.fault("check", Fault::Waits);
        let returns = async {
            cluster.is_called("check", 1).await;
            cluster.replicates_synchronously().await;
            cluster.heal();
        };
        let (report, ()) =
            tokio::join!(run(&etcd, OperationOptions { target, ..options("one") }), returns);
        assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg02"), "{report}");
    }
}

/// Every call, failing in every way, on every agent that is asked: what the run must end with.
fn matrix() -> Vec<(&'static str, Fault, Exit)> {
    use Fault::{DoneButFails, DoneButHangs, Fail, Hang};
    let mut cases = Vec::new();
    for fault in [Fail, Hang, DoneButFails, DoneButHangs] {
        let done = matches!(fault, DoneButFails | DoneButHangs);
        cases.extend([
            ("health", fault, Exit::Refused),
            ("check", fault, Exit::Refused),
            ("prepare", fault, Exit::PutBack),
            ("pause", fault, Exit::PutBack),
            ("app01/proxy pause", fault, Exit::PutBack),
            ("pg02/proxy pause", fault, Exit::PutBack),
            ("migrate", fault, if done { Exit::ManualAction } else { Exit::PutBack }),
            ("follow", fault, Exit::ManualAction),
            ("pg01/proxy follow", fault, Exit::ManualAction),
            ("resume", fault, Exit::ManualAction),
            ("app01/proxy resume", fault, Exit::ManualAction),
            ("unmigrate", fault, Exit::ManualAction),
            // Another one can do it as well.
            ("pg01/supervise unmigrate", fault, Exit::Done),
            ("settle", fault, Exit::Done),
        ]);
    }
    cases
}

/// Only the limits that end the wait for `call` are short.
fn giving_up(call: &str) -> OperationOptions {
    let (long, short) = (options("case"), margin());
    match call.rsplit(' ').next() {
        Some("health" | "check") => OperationOptions { health_check_timeout: short, ..long },
        Some("prepare") => OperationOptions { prepare_timeout: short, ..long },
        Some("pause") => OperationOptions { pause_timeout: short, ..long },
        Some("migrate") => OperationOptions { move_timeout: short, ..long },
        Some("follow" | "resume") => OperationOptions {
            pause_timeout: short,
            pause_expiry: 2 * short,
            resume_timeout: short,
            ..long
        },
        _ => OperationOptions { resume_timeout: short, ..long },
    }
}

/// One case of the [`matrix`]. It needs one of the `turns` to work, but none to wait for a limit.
async fn case(etcd: &Arc<Store>, turns: &Semaphore, (call, fault, expected): (&str, Fault, Exit)) {
    let turn = turns.acquire().await.expect("never closed");
    let what = format!("{call} {fault:?}");
    let cluster = FakeCluster::start(etcd.clone()).await;
    cluster.fault(call, fault);
    let waiting = async {
        cluster.is_called(call, 1).await;
        drop(turn);
        pending().await
    };
    let report = tokio::select! {
        report = run(etcd, giving_up(call)) => report,
        never = waiting => never,
    };
    assert_eq!(report.exit, expected, "{what}: {report}");
    assert!(!is_locked(etcd).await, "{what}: {report}");
    if call.contains("resume") {
        eventually(&format!("{what}: the pause expires"), async || cluster.paused().is_empty())
            .await;
    } else {
        assert!(cluster.paused().is_empty(), "{what}: {report}");
        assert!(report.leftovers.iter().all(|left| !left.what.contains("held")), "{report}");
    }
    let follows: Vec<String> =
        cluster.calls().into_iter().filter(|call| call.ends_with("follow")).collect();
    if cluster.primary() == "pg02" {
        assert!(follows.len() >= 3, "{what}: {follows:?}");
    }
    if expected == Exit::PutBack || expected == Exit::Refused {
        assert_eq!(cluster.primary(), "pg01", "{what}");
        assert!(report.leftovers.is_empty(), "{what}: {report}");
    }
    if expected == Exit::Refused {
        assert!(cluster.changes().is_empty(), "{what}: {:?}", cluster.changes());
    }
    // Whatever it was, the next one works.
    let _turn = turns.acquire().await.expect("never closed");
    cluster.heal();
    let report = run(etcd, options("next")).await;
    assert_eq!(report.exit, Exit::Done, "after {what}: {report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_in_any_call_leaves_nothing_paused_and_no_lock() {
    let process = start_etcd().await;
    let (mut running, turns) = (JoinSet::new(), Arc::new(Semaphore::new(4)));
    for (number, faulty) in matrix().into_iter().enumerate() {
        let (etcd, turns) = (client(&process.url(), &format!("/case{number}")), turns.clone());
        running.spawn(async move { case(&etcd, &turns, faulty).await });
    }
    running.join_all().await;
}

#[tokio::test]
async fn a_pause_that_meets_transactions_names_them() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("app01/proxy pause", Fault::Fail);
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::PutBack, "{report}");
    assert!(report.to_string().contains("PID 4711"), "{report}");
    assert!(!cluster.calls().iter().any(|call| call.contains("pg01/proxy pause")));
}

#[tokio::test]
async fn a_signal_while_paused_resumes_every_agent() {
    for (fault, exit) in [(Fault::Hang, Exit::PutBack), (Fault::DoneButHangs, Exit::ManualAction)] {
        let (_process, etcd, cluster) = start().await;
        cluster.fault("migrate", fault);
        let stop = CancellationToken::new();
        let switch = stop.clone();
        let (report, ()) = tokio::join!(run_until(&etcd, options("one"), stop), async {
            eventually("the move has begun", || async {
                cluster.calls().contains(&"pg01/supervise migrate".to_owned())
                    && (fault == Fault::Hang || cluster.primary() == "pg02")
            })
            .await;
            assert_eq!(cluster.paused().len(), 3);
            switch.cancel();
        });
        assert_eq!(report.exit, exit, "{report}");
        assert!(cluster.paused().is_empty() && !cluster.has_constraint(), "{report}");
        assert!(!is_locked(&etcd).await);
        let took = Duration::from_millis(report.duration_ms);
        goal("a failover that a signal stops is undone", took, Duration::from_secs(5));
        if cluster.primary() == "pg02" {
            // Forward was the only way: followed before clients were let go.
            for proxy in ["app01/proxy", "pg01/proxy", "pg02/proxy"] {
                let follow = cluster.place(&format!("{proxy} follow"));
                assert!(follow < cluster.place(&format!("{proxy} resume")));
            }
        }
    }
}

#[tokio::test]
async fn nobody_else_can_say_that_a_move_under_way_leaves_no_constraint() {
    for fault in [Fault::Hang, Fault::Fail] {
        let (_process, etcd, cluster) = start().await;
        cluster.fault("migrate", Fault::Hang);
        cluster.fault("pg01/supervise unmigrate", fault);
        // A resume that takes longer is tried again.
        let (move_timeout, resume_timeout) = (Duration::from_millis(500), margin() / 4);
        let brief = OperationOptions { move_timeout, resume_timeout, ..options("one") };
        let report = run(&etcd, brief).await;
        assert!(cluster.calls().contains(&"pg02/supervise unmigrate".to_owned()), "{report}");
        assert_eq!(report.exit, Exit::ManualAction, "{report}");
        let told =
            |word: &str| report.leftovers.iter().any(|leftover| leftover.what.contains(word));
        assert!(told("request") && told("pg01/supervise"), "{report}");
        assert!(report.leftovers[0].remedy.says("expires 600s after it was made"), "{report}");
        assert!(cluster.paused().is_empty() && !is_locked(&etcd).await, "{report}");
    }
}

#[tokio::test]
async fn a_constraint_that_cannot_be_removed_is_left_alone_once_the_lock_is_released() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("unmigrate", Fault::Fail);
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::ManualAction, "{report}");
    let asked = cluster.calls().into_iter().filter(|call| call.ends_with("unmigrate"));
    // Its own agent, then all that are left; nobody again without the lock.
    assert_eq!(asked.count(), 3, "{report}");
    let told =
        report.leftovers.iter().any(|leftover| leftover.remedy.contains("supervise removes it"));
    assert!(told, "{report}");
}

#[tokio::test]
async fn a_lost_lease_ends_all_action_but_letting_clients_go() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("migrate", Fault::Hang);
    // The loss is noticed when the lease is renewed.
    let renewing = OperationOptions { lock_lease: margin() * 3 / 2, ..options("one") };
    let (report, ()) = tokio::join!(run(&etcd, renewing), async {
        cluster.is_called("pg01/supervise migrate", 1).await;
        let lock = etcd.get(LOCK).await.expect("etcd answers").expect("held");
        etcd.backend().revoke(lock.lease.unwrap()).await.expect("revoked");
    });
    assert_eq!(report.exit, Exit::ManualAction, "{report}");
    let stopped = report.stopped.as_ref().expect("it stopped");
    assert!(stopped.reason.says("lock was lost"), "{report}");
    assert!(!cluster.calls().iter().any(|call| call.ends_with("unmigrate")), "{report}");
    assert!(cluster.paused().is_empty(), "{report}");
    cluster.heal();
    let report = run(&etcd, options("next")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
}

#[tokio::test]
async fn a_failover_that_is_killed_while_it_moves_is_on_record() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("migrate", Fault::DoneButHangs);
    let context = context(&etcd, options("one"));
    let running = tokio::spawn(async move { failover::run(&context).await });
    eventually("the move has happened", || async { cluster.primary() == "pg02" }).await;
    running.abort();
    let (_, entries, _) = history::read(&etcd).await.expect("etcd answers");
    let changes: Vec<&str> = entries.iter().map(|entry| entry.change.outcome.as_str()).collect();
    assert_eq!(changes, ["running"]);
    assert_eq!(entries[0].change.ended_at, None);
}

#[tokio::test]
async fn moves_on_record_that_take_longer_than_the_pause_refuse() {
    let (_process, etcd, cluster) = start().await;
    assert_eq!(run(&etcd, options("one")).await.exit, Exit::Done);
    let (snapshot, _, _) = history::read(&etcd).await.expect("etcd answers");
    let done = snapshot.entries.first().expect("on record");
    let mut change: serde_json::Value = serde_json::from_str(&done.value).expect("JSON");
    for step in change["steps"].as_array_mut().expect("steps") {
        if step["step"] == "migrate" {
            step["duration_ms"] = 700.into();
        }
    }
    put(&etcd, &done.key, &change.to_string()).await;
    let begun = cluster.changes().len();
    // Twice 0.7 s do not fit into what is left of it.
    let brief = OperationOptions { pause_expiry: Duration::from_millis(1500), ..options("two") };
    for dry_run in [true, false] {
        let words =
            refusal(&etcd, OperationOptions { dry_run, ..brief.clone() }, "move-time").await;
        assert!(words.says("it needs at least 1.4s; raise failover.pause-expiry"), "{words}");
    }
    assert_eq!(cluster.changes().len(), begun, "nobody was held");
    assert_eq!(run(&etcd, options("three")).await.exit, Exit::Done);
}
