//! What lets a planned failover begin, and again: overrides, the lock, attempts. A real etcd, and
//! agents that can be told to fail.

use crate::support;

use std::{sync::Arc, time::Duration};

use pgcm::{
    exit::Exit,
    model::{
        attempt::{Attempt, LOCK},
        finding::Severity,
    },
    operation::{options::OperationOptions, progress::Event},
    store::{
        Store, history,
        lock::{Acquired, Lock, LockError, LockOptions},
    },
};
use pgcm_testing::{Says, hang_limit};

use support::{
    NEVER,
    etcd::{client, delete, start_etcd},
    eventually,
    failover::{is_locked, options, run, run_seeing, start, told},
    fake_cluster::Fault,
    margin,
};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn attempts_are_made_while_only_transactions_stand_in_the_way() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("pause", Fault::Fail);
    let patient = OperationOptions { attempts: 3, ..options("one") };
    let report = run(&etcd, patient.clone()).await;
    assert_eq!(report.exit, Exit::PutBack, "{report}");
    assert_eq!(report.earlier.len(), 2, "{report}");
    assert!(report.to_string().says("attempt 2 undone after"), "{report}");
    assert!(cluster.paused().is_empty() && !is_locked(&etcd).await);
    // Each attempt was undone before the next: it resumed what it paused, and let the lock go.
    let calls = cluster.calls();
    let turns: Vec<&str> = calls
        .iter()
        .filter_map(|call| call.strip_prefix("app01/proxy "))
        .filter(|call| ["pause", "resume"].contains(call))
        .collect();
    assert_eq!(turns, ["pause", "resume"].repeat(3));
    // The transaction ends while the next run waits for its second attempt.
    let (stop, shared) = (CancellationToken::new(), cluster.shared());
    let report = run_seeing(&etcd, patient.clone(), stop, move |event| {
        if matches!(event, Event::Again { .. }) {
            shared.heal();
        }
    });
    let report = report.await;
    assert_eq!((report.exit, report.earlier.len()), (Exit::Done, 1), "{report}");
    // Anything else ends it at once.
    cluster.fault("migrate", Fault::Fail);
    let report = run(&etcd, patient).await;
    assert_eq!((report.exit, report.earlier.len()), (Exit::PutBack, 0), "{report}");
}

#[tokio::test]
async fn a_stop_between_two_attempts_is_heeded() {
    let (_process, etcd, cluster) = start().await;
    cluster.refuse("pg01/supervise", "open-transactions");
    let stop = CancellationToken::new();
    let switch = stop.clone();
    let patient = OperationOptions { attempts: 9, attempt_backoff: NEVER, ..options("one") };
    let report = run_seeing(&etcd, patient, stop, move |event| {
        if matches!(event, Event::Again { .. }) {
            switch.cancel();
        }
    });
    let report = report.await;
    assert_eq!(report.exit, Exit::Refused, "{report}");
    assert!(cluster.changes().is_empty());
}

#[tokio::test]
async fn transactions_that_hold_up_the_pause_are_terminated_only_when_asked_for() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("pause", Fault::Busy);
    let pause_timeout = Duration::from_millis(500);
    let report = run(&etcd, OperationOptions { pause_timeout, ..options("one") }).await;
    assert_eq!(report.exit, Exit::PutBack, "{report}");
    assert!(!cluster.calls().iter().any(|call| call.ends_with("terminate")));
    // Zero: whatever is still open at once.
    for (name, after) in [("two", Duration::from_millis(200)), ("three", Duration::ZERO)] {
        cluster.fault("pause", Fault::Busy);
        let primary = cluster.primary();
        let terminate_after = Some(after);
        let report = run(&etcd, OperationOptions { terminate_after, ..options(name) }).await;
        assert_eq!(report.exit, Exit::Done, "{report}");
        assert!(report.to_string().says("TERMINATED: PID 4711 (app on app"), "{report}");
        let calls = cluster.calls();
        let asked: Vec<_> = calls.iter().filter(|call| call.ends_with("terminate")).collect();
        assert_eq!(asked.last(), Some(&&format!("{primary}/supervise terminate")), "{asked:?}");
    }
    let (_, entries, _) = history::read(&etcd).await.expect("etcd answers");
    assert_eq!(entries[0].change.terminated[0].pid, 4711);
}

#[tokio::test]
async fn sessions_that_replay_waited_for_are_named_in_the_report() {
    let (_process, etcd, cluster) = start().await;
    cluster.has_reports();
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    let named: Vec<i32> = report.terminated.iter().map(|one| one.pid).collect();
    assert_eq!(named, [11, 12], "{report}");
    assert!(report.to_string().says("TERMINATED: PID 11 (app on app"), "{report}");
}

#[tokio::test]
async fn sessions_that_were_ended_in_vain_are_named_too() {
    let (_process, etcd, cluster) = start().await;
    cluster.has_reports();
    cluster.cannot_prepare("pg02 still has 9 MB of WAL to replay");
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::PutBack, "{report}");
    assert!(report.to_string().says("pg02 still has 9 MB of WAL to replay"), "{report}");
    let named: Vec<i32> = report.terminated.iter().map(|one| one.pid).collect();
    assert_eq!(named, [11], "{report}");
}

#[tokio::test]
async fn a_check_that_refuses_is_overridden_by_its_name_alone_and_that_is_remembered() {
    let (_process, etcd, cluster) = start().await;
    cluster.refuse("app01/proxy", "session-pools");
    let named =
        |name: &str| OperationOptions { overrides: vec![name.to_owned()], ..options("one") };
    for other in ["archive", "session", "pgbouncer-follows"] {
        let report = run(&etcd, named(other)).await;
        assert_eq!(report.exit, Exit::Refused, "{report}");
    }
    assert!(cluster.changes().is_empty());
    let report = run(&etcd, named("session-pools")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(report.to_string().says("OVERRIDDEN: app01/proxy: told to refuse"), "{report}");
    let (_, entries, _) = history::read(&etcd).await.expect("etcd answers");
    let text = pgcm::cli::text::history::page(&entries, pgcm::cli::text::page::Terminal::PIPE).text;
    assert!(text.says("overridden: session-pools (app01/proxy)"), "{text}");
    // Some cannot be, whoever asks.
    for check in ["quorum", "target", "agent-health", "pgbouncer-follows", "primary"] {
        cluster.refuse("app01/proxy", check);
        let report = run(&etcd, named(check)).await;
        assert_eq!(report.exit, Exit::Refused, "{check}: {report}");
    }
    cluster.allow();
}

#[tokio::test]
async fn a_pgbouncer_that_cannot_log_in_yet_is_waited_for_unless_that_is_overridden() {
    let (_process, etcd, cluster) = start().await;
    for check in ["target-pgbouncer", "pgbouncer-secrets"] {
        cluster.refuse("app01/proxy", check);
        let asked = || cluster.calls().iter().filter(|it| *it == "app01/proxy check").count();
        let (before, changes) = (asked(), cluster.changes());
        let recovers = async {
            eventually("it is asked again and again", async || asked() >= before + 3).await;
            assert_eq!(cluster.changes(), changes);
            cluster.allow();
        };
        let (report, ()) = tokio::join!(run(&etcd, options("one")), recovers);
        assert_eq!(report.exit, Exit::Done, "{check}: {report}");
    }

    cluster.refuse("app01/proxy", "target-pgbouncer");
    let overrides = vec!["pgbouncer-login".to_owned()];
    let report = run(&etcd, OperationOptions { overrides, ..options("two") }).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(report.to_string().says("OVERRIDDEN: app01/proxy"), "{report}");
}

fn attempt(id: &str) -> Attempt {
    let (id, started_at) = (id.to_owned(), "2024-01-01T00:00:00Z".to_owned());
    Attempt { id, started_at, ..Attempt::new("pg09:1", "with-lock", "running") }
}

fn lock(etcd: &Arc<Store>, id: &str) -> Lock {
    leased(etcd, id, NEVER)
}

fn leased(etcd: &Arc<Store>, id: &str, lease: Duration) -> Lock {
    let options = LockOptions { lease, poll: Duration::from_millis(20) };
    Lock::new(etcd.clone(), attempt(id), options)
}

#[tokio::test]
async fn a_lock_held_elsewhere_is_refused_and_stays_its_holders() {
    let (_process, etcd, cluster) = start().await;
    let (lease, begun) = (margin() * 3 / 2, Instant::now());
    let theirs = leased(&etcd, "theirs", lease);
    let acquired = theirs.acquire(Duration::ZERO).await.expect("etcd answers");
    let before = etcd.get(LOCK).await.expect("etcd answers").expect("held");
    let held = Acquired::Held { token: pgcm::store::lock::token(&before), waited: false };
    assert_eq!(acquired, held);

    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Locked, "{report}");
    assert!(report.to_string().says("pg09:1 holds the lock for `with-lock`"), "{report}");
    assert_eq!(etcd.get(LOCK).await.expect("etcd answers"), Some(before));
    assert!(cluster.calls().is_empty(), "known before anybody is asked");

    // Its lease is renewed, its value kept, and given up only by itself.
    tokio::time::sleep_until(begun + lease + Duration::from_secs(1)).await;
    theirs.update("still running", 7).await.expect("still held");
    assert!(!theirs.is_lost());
    theirs.release().await.expect("released");
    assert!(!is_locked(&etcd).await);
}

#[tokio::test]
async fn who_waited_for_the_lock_checks_again() {
    let (server, etcd, cluster) = start().await;
    let theirs = lock(&etcd, "theirs");
    theirs.acquire(Duration::ZERO).await.expect("etcd answers");
    let waiting = OperationOptions { lock_timeout: hang_limit(), ..options("one") };
    let stop = CancellationToken::new();
    let (begin, mut begun) = watch::channel(false);
    let run = run_seeing(&etcd, waiting, stop, move |event| {
        if matches!(event, Event::Begun { step: "lock", .. }) {
            begin.send_replace(true);
        }
    });
    let (report, ()) = tokio::join!(run, async {
        begun.wait_for(|begun| *begun).await.expect("the checks pass");
        let before = server.reads().await;
        eventually("it has found the lock taken", async || server.reads().await > before + 1).await;
        theirs.release().await.expect("released");
    });
    assert_eq!(report.exit, Exit::Done, "{report}");
    // Five agents twice, and at the end the new primary, which says what its promotion has ended.
    assert_eq!(cluster.calls().iter().filter(|call| call.ends_with("health")).count(), 11);
}

#[tokio::test]
async fn of_two_at_once_one_moves_and_the_other_is_locked_out() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("migrate", Fault::Waits);
    // The move lasts until one of them has ended.
    let failover = async |holder: &str| {
        let report = run(&etcd, options(holder)).await;
        cluster.heal();
        report
    };
    let (one, two) = tokio::join!(failover("one"), failover("two"));
    let mut exits = [one.exit as u8, two.exit as u8];
    exits.sort_unstable();
    assert_eq!(exits, [0, 5], "{one}\n{two}");
    assert_eq!(cluster.primary(), "pg02");
    assert!(!is_locked(&etcd).await);
}

#[tokio::test]
async fn a_primary_that_changed_after_the_checks_is_refused() {
    let (_process, etcd, cluster) = start().await;
    let theirs = lock(&etcd, "theirs");
    theirs.acquire(Duration::ZERO).await.expect("etcd answers");
    // The target was a standby when the command was typed; now it is the primary.
    let target = Some("pg02".to_owned());
    let waiting = OperationOptions { lock_timeout: hang_limit(), target, ..options("one") };
    let (report, ()) = tokio::join!(run(&etcd, waiting), async {
        cluster.is_called("check", 5).await;
        cluster.move_primary("pg02").await;
        theirs.release().await.expect("released");
    });
    assert_eq!(report.exit, Exit::Refused, "{report}");
    // Seen by the second checks if it waited for the lock, else by the look after it got it.
    let told = ["pg02 is already the primary", "the primary changed from pg01 to pg02"];
    assert!(told.iter().any(|told| report.to_string().contains(told)), "{report}");
    assert!(cluster.changes().is_empty() && !is_locked(&etcd).await);
    // The second checks are about a move to the node that is the primary by now.
    let asked = "checks for a move to: \"pg02\" instead of \"pg01\"";
    assert!(cluster.surprises().iter().all(|surprise| surprise == asked));
}

#[tokio::test]
async fn a_dry_run_changes_nothing_and_tells_the_plan() {
    let (_process, etcd, cluster) = start().await;
    let before = etcd.get_prefix("/").await.expect("etcd answers").revision;
    let report = run(&etcd, OperationOptions { dry_run: true, ..options("one") }).await;
    assert_eq!((report.exit, report.outcome), (Exit::Done, "planned"), "{report}");
    assert!(cluster.changes().is_empty(), "{:?}", cluster.changes());
    assert_eq!(etcd.get_prefix("/").await.expect("etcd answers").revision, before);
    let text = report.to_string();
    assert!(text.says("move the primary from pg01 to pg02"), "{text}");
    assert!(text.find("app01/proxy").expect("named") < text.find("pg01/proxy").expect("named"));
    assert!(text.says("no failover is on record"), "{text}");
    // Durations come from what was done before.
    assert_eq!(run(&etcd, options("two")).await.exit, Exit::Done);
    let report = run(&etcd, OperationOptions { dry_run: true, ..options("three") }).await;
    assert!(report.to_string().contains("MEDIAN"), "{report}");
    let json = serde_json::to_value(&report).expect("JSON");
    assert_eq!(json["plan"]["expected"]["failovers"], 1, "{json}");
    assert_eq!(json["plan"]["expected"]["steps"][4]["step"], "migrate", "{json}");
}

#[tokio::test]
async fn a_dry_run_tells_who_holds_the_lock_and_ends_as_the_run_would() {
    let (_process, etcd, cluster) = start().await;
    let theirs = lock(&etcd, "theirs");
    theirs.acquire(Duration::ZERO).await.expect("etcd answers");
    let dry = OperationOptions { dry_run: true, ..options("one") };
    let holder = "pg09:1 holds the lock for `with-lock` since 2024-01-01T00:00:00Z, now at step \
                  `running`";
    let report = run(&etcd, dry.clone()).await;
    assert_eq!(report.exit, Exit::Locked, "{report}");
    let words = told(&report, "lock", Severity::Refuse);
    assert_eq!(
        words,
        format!("{holder}; wait until it is free, see `pgcm status`, or use --lock-timeout")
    );
    assert!(report.to_string().says("move the primary from pg01 to pg02"), "{report}");
    cluster.refuse("app01/proxy", "session-pools");
    let report = run(&etcd, dry.clone()).await;
    assert_eq!(report.exit, Exit::Locked, "{report}");

    let patient = OperationOptions { lock_timeout: Duration::from_secs(10), ..dry };
    assert_eq!(run(&etcd, patient.clone()).await.exit, Exit::Refused);
    cluster.allow();
    let report = run(&etcd, patient.clone()).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    let words = told(&report, "lock", Severity::Warn);
    assert_eq!(words, format!("{holder}; a real run would wait up to 10s for it"));
    theirs.release().await.expect("released");
    let report = run(&etcd, patient).await;
    assert!(!report.findings.iter().any(|found| found.finding.check.name() == "lock"), "{report}");
    assert!(cluster.changes().is_empty(), "{:?}", cluster.changes());
}

#[tokio::test]
async fn without_etcd_nothing_begins() {
    let etcd = client("http://127.0.0.1:1", "/postgres");
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Unreachable, "{report}");
}

#[tokio::test]
async fn an_unfit_cluster_is_refused_with_every_reason() {
    let (_process, etcd, cluster) = start().await;
    delete(&etcd, "/agents/pg02/supervise").await;
    let target = Some("pg09".to_owned());
    let report = run(&etcd, OperationOptions { target, ..options("one") }).await;
    assert_eq!(report.exit, Exit::Refused, "{report}");
    let text = report.to_string();
    assert!(text.says("no `pgcm supervise` of pg02 was found"), "{text}");
    assert!(text.says("pg09 is not a connected standby (connected: pg02)"), "{text}");
    assert!(cluster.changes().is_empty() && !is_locked(&etcd).await);
}

#[tokio::test]
async fn a_lock_taken_away_is_noticed_and_never_written_again() {
    let process = start_etcd().await;
    let etcd = process.client();
    let ours = lock(&etcd, "ours");
    ours.acquire(Duration::ZERO).await.expect("etcd answers");
    let entry = etcd.get(LOCK).await.expect("etcd answers").expect("held");
    let there = pgcm::store::Expect::CreateRevision(entry.create_revision);
    etcd.delete_if(LOCK, there).await.expect("deleted");
    let theirs = lock(&etcd, "theirs");
    theirs.acquire(Duration::ZERO).await.expect("etcd answers");
    let error = ours.update("pause", 1).await.expect_err("not ours any more");
    assert!(matches!(error, LockError::Lost), "{error}");
    assert!(ours.is_lost() && *ours.lost().borrow());
    ours.release().await.expect("gives up its own");
    assert!(is_locked(&etcd).await, "theirs stays");
    assert!(theirs.fencing_token() > ours.fencing_token());
}
