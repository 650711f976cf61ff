//! Pause and resume against real PgBouncer and Postgres processes.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::{pooler_checks::findings, support};

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use pgcm::{
    agent::{
        fencing::LockSeen,
        gate::SharedGate,
        pause::{PauseError, Pauser, PauserOptions, book::Claim},
    },
    model::{attempt::Attempt, finding::Finding},
    pgbouncer::{ConsoleError, shown::Flow},
};
use pgcm_system::{clock, log::discard};
use pgcm_testing::{Says, ends, equal, goal, hang_limit};
use support::{
    NEVER, eventually, free_port, margin,
    pgbouncer::{Pgbouncer, pauser, pauser_options, pauser_with, start_pgbouncer},
    postgres::{Postgres, connect, start_postgres, value},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

const SHORT: Duration = Duration::from_millis(300);

const SECOND: Duration = Duration::from_secs(1);

async fn setup() -> (Postgres, Pgbouncer) {
    let postgres = start_postgres().await;
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, "").await;
    (postgres, pgbouncer)
}

async fn flows(pgbouncer: &Pgbouncer, what: &str) {
    eventually(what, async || equal(pgbouncer.flow().await, Flow::Active)).await;
}

fn claim(attempt: &str, token: i64) -> Claim {
    Claim { attempt: attempt.into(), token }
}

/// A client with an open transaction, and the PID of its backend.
async fn transaction(pgbouncer: &Pgbouncer) -> (tokio_postgres::Client, u32) {
    let client = connect(pgbouncer.port, "app").await.unwrap();
    client.simple_query("BEGIN").await.unwrap();
    let pid = value(&client, "SELECT pg_backend_pid()").await.parse().unwrap();
    (client, pid)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_pgbouncer_holds_queries_until_the_resume() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    let client = Arc::new(connect(pgbouncer.port, "app").await.unwrap());
    assert_eq!(value(&client, "SELECT 1").await, "1");
    assert_eq!(pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap(), 1);
    assert_eq!(pgbouncer.flow().await, Flow::Held);
    assert!(pauser.status().borrow().paused);
    let mut query = tokio::spawn({
        let client = Arc::clone(&client);
        async move { value(&client, "SELECT 2").await }
    });
    let held = tokio::time::timeout(SHORT, &mut query).await;
    assert!(held.is_err(), "nothing answers while it is paused: {held:?}");
    pauser.resume(&claim("a", 1)).await.unwrap();
    assert_eq!(query.await.unwrap(), "2");
    pauser.resume(&claim("a", 1)).await.expect("a second resume is fine");
    assert!(!pauser.status().borrow().paused);
}

/// A PgBouncer whose first login to Postgres has begun: the test has the other end of its connection.
async fn logging_in() -> (Pgbouncer, TcpListener, TcpStream) {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let never = NEVER.as_secs();
    let patient = format!("server_login_retry = {never}\nserver_connect_timeout = {never}");
    let pgbouncer =
        start_pgbouncer(free_port(), server.local_addr().unwrap().port(), &patient).await;
    tokio::spawn(connect(pgbouncer.port, "app"));
    let (login, _) = ends("PgBouncer connects", server.accept()).await.unwrap();
    (pgbouncer, server, login)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_lets_a_login_to_postgres_end_so_that_nobody_is_rejected_later() {
    let postgres = start_postgres().await;
    let (pgbouncer, server, mut login) = logging_in().await;
    let pauser = pauser_with(PauserOptions { login_limit: NEVER, ..pauser_options(&[&pgbouncer]) });
    let claim = claim("a", 1);
    let mut pause = pin!(pauser.pause(&claim, NEVER / 2, NEVER));
    assert!(tokio::time::timeout(SHORT, &mut pause).await.is_err(), "the login was ended");
    let port = postgres.port;
    tokio::spawn(async move {
        loop {
            let mut postgres = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut login, &mut postgres).await });
            login = server.accept().await.unwrap().0;
        }
    });
    pause.await.unwrap();
    pauser.resume(&claim).await.unwrap();
    let client = connect(pgbouncer.port, "app").await.unwrap();
    assert_eq!(value(&client, "SELECT 1").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_never_ends_does_not_prevent_a_pause() {
    let (pgbouncer, _server, _login) = logging_in().await;
    let (pauser, claim) = (pauser(&[&pgbouncer]), claim("a", 1));
    ends("the pause", pauser.pause(&claim, NEVER / 2, NEVER)).await.unwrap();
    assert_eq!(pgbouncer.flow().await, Flow::Held);
}

/// pgbouncer/pgbouncer#1086: once `max_client_conn` is reached, PgBouncer refuses every new connection. pgcm must still
/// reach the console, or clients would stay on a dead primary.
#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_without_a_free_client_connection_still_obeys() {
    let postgres = start_postgres().await;
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, "max_client_conn = 2").await;
    let clients = [connect(pgbouncer.port, "app").await, connect(pgbouncer.port, "app").await];
    let full = connect(pgbouncer.port, "app").await.map(drop).unwrap_err();
    assert!(format!("{full:?}").contains("max_client_conn"), "{full:?}");
    let pauser = pauser(&[&pgbouncer]);
    assert_eq!(pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap(), 1);
    pgbouncer.session().await.reload().await.unwrap();
    pauser.resume(&claim("a", 1)).await.unwrap();
    assert_eq!(value(clients[0].as_ref().unwrap(), "SELECT 1").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_pause_of_a_draining_pool_is_not_a_success() {
    let (_postgres, pgbouncer) = setup().await;
    let (client, _) = transaction(&pgbouncer).await;
    let by_hand = pgbouncer.session().await;
    let draining = tokio::spawn(async move { by_hand.pause(NEVER).await });
    eventually("the pool drains", || async { pgbouncer.flow().await == Flow::Held }).await;
    let again = pgbouncer.session().await;
    assert!(matches!(again.pause(hang_limit()).await, Err(ConsoleError::AlreadyPaused)));
    let error = pauser(&[&pgbouncer]).pause(&claim("a", 1), margin() / 2, NEVER).await.unwrap_err();
    assert!(matches!(error, PauseError::Busy { .. }), "{error:?}");
    assert_eq!(pgbouncer.flow().await, Flow::Active);
    client.simple_query("COMMIT").await.unwrap();
    draining.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timed_out_pause_names_the_backend_and_leaves_everything_running() {
    let (_postgres, pgbouncer) = setup().await;
    let (client, pid) = transaction(&pgbouncer).await;
    let pauser = pauser(&[&pgbouncer]);
    // While clients wait, pgcm gives PgBouncer only a moment to name its connections.
    let named = async || match pauser.pause(&claim("a", 1), SHORT, NEVER).await.unwrap_err() {
        PauseError::Busy { blockers } if !blockers.is_empty() => Ok(blockers),
        other => Err(other),
    };
    let blockers = eventually("the transaction is named", named).await;
    let error = PauseError::Busy { blockers: blockers.clone() };
    assert_eq!(blockers.len(), 1);
    assert_eq!(blockers[0].pid, Some(pid));
    assert_eq!(blockers[0].client.as_deref(), Some("127.0.0.1"));
    assert!(error.to_string().says(&format!("PID {pid} (postgres on app")), "{error}");
    assert_eq!(pgbouncer.flow().await, Flow::Active);
    client.simple_query("COMMIT").await.expect("the transaction can still commit");
    assert!(!pauser.status().borrow().paused);
    let other = connect(pgbouncer.port, "app").await.unwrap();
    assert_eq!(value(&other, "SELECT 1").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_ends_by_its_expiry() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    let begun = Instant::now();
    pauser.pause(&claim("a", 1), margin() * 3 / 4, margin()).await.unwrap();
    let client = connect(pgbouncer.port, "app").await.unwrap();
    assert_eq!(value(&client, "SELECT 1").await, "1");
    assert!(begun.elapsed() >= margin(), "{:?}", begun.elapsed());
    goal("clients continue after the expiry of a pause", begun.elapsed() - margin(), 2 * SECOND);
    let status = pauser.status();
    eventually("the expiry is counted", || async { status.borrow().expiries == 1 }).await;
    assert!(!status.borrow().paused);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_that_starts_after_its_agent_counts_as_no_expiry() {
    let (_postgres, mut pgbouncer) = setup().await;
    pgbouncer.stop();
    let pauser =
        pauser_with(PauserOptions { resume_limit: SHORT, ..pauser_options(&[&pgbouncer]) });
    pauser.recover(None).await;
    assert!(pauser.status().borrow().paused, "nobody has seen that traffic flows");
    pgbouncer.start().await;
    eventually("traffic flows", || async { !pauser.status().borrow().paused }).await;
    // This takes its turn after the expiry.
    pauser.stop().await;
    assert_eq!(pauser.status().borrow().expiries, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_expiry_never_ends_the_next_attempts_pause() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    pauser.pause(&claim("a", 1), margin() * 3 / 4, margin()).await.unwrap();
    pauser.resume(&claim("a", 1)).await.unwrap();
    pauser.pause(&claim("b", 2), NEVER / 2, NEVER).await.unwrap();
    // Waiting for something not to happen: well past the first expiry.
    tokio::time::sleep(margin() + SHORT).await;
    assert_eq!(pgbouncer.flow().await, Flow::Held);
    assert_eq!(pauser.status().borrow().expiries, 0);
    pauser.resume(&claim("b", 2)).await.unwrap();
    assert_eq!(pgbouncer.flow().await, Flow::Active);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_token_is_refused_and_touches_nothing() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    pauser.pause(&claim("new", 7), NEVER / 2, NEVER).await.unwrap();
    let error = pauser.resume(&claim("old", 6)).await.unwrap_err();
    assert!(matches!(error, PauseError::Stale(_)), "{error:?}");
    let error = pauser.pause(&claim("old", 6), NEVER / 2, NEVER).await.unwrap_err();
    assert!(matches!(error, PauseError::Stale(_)), "{error:?}");
    let error = pauser.pause(&claim("twin", 7), NEVER / 2, NEVER).await.unwrap_err();
    assert!(matches!(&error, PauseError::Taken { attempt } if attempt == "new"), "{error:?}");
    assert_eq!(pgbouncer.flow().await, Flow::Held);
    pauser.resume(&claim("new", 7)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_out_of_range_are_refused() {
    let pgbouncer = Pgbouncer::new(free_port(), "", "");
    let pauser = pauser(&[&pgbouncer]);
    for (timeout, expiry) in [(Duration::ZERO, SECOND), (SECOND, Duration::ZERO), (NEVER, SECOND)] {
        let error = pauser.pause(&claim("a", 1), timeout, expiry).await.unwrap_err();
        assert!(matches!(error, PauseError::Limits { .. }), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_ends_a_pause_that_is_still_draining() {
    let (_postgres, pgbouncer) = setup().await;
    let (client, _) = transaction(&pgbouncer).await;
    let pauser = pauser(&[&pgbouncer]);
    let pausing = tokio::spawn({
        let pauser = pauser.clone();
        async move { pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await }
    });
    eventually("the pool drains", || async { pgbouncer.flow().await == Flow::Held }).await;
    pauser.resume(&claim("a", 1)).await.unwrap();
    let error = pausing.await.unwrap().unwrap_err();
    assert!(matches!(error, PauseError::Superseded), "{error:?}");
    assert_eq!(pgbouncer.flow().await, Flow::Active);
    client.simple_query("COMMIT").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_arrives_after_its_own_resume_holds_nobody() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    pauser.resume(&claim("a", 1)).await.unwrap();
    let error = pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap_err();
    assert!(matches!(error, PauseError::Ended { .. }), "{error:?}");
    assert_eq!(pgbouncer.flow().await, Flow::Active);
    pauser
        .pause(&claim("b", 2), NEVER / 2, NEVER)
        .await
        .expect("the next attempt is free to pause");
    pauser.resume(&claim("b", 2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_agent_resumes_an_orphaned_pause() {
    let (_postgres, pgbouncer) = setup().await;
    pgbouncer.pause().await;
    pauser(&[&pgbouncer]).recover(None).await;
    assert_eq!(pgbouncer.flow().await, Flow::Active);
}

fn attempt(deadline: u64) -> Attempt {
    Attempt {
        id: "live".into(),
        holder: "h".into(),
        purpose: "failover".into(),
        started_at: String::new(),
        step: "pause".into(),
        pause_deadline_unix_ms: deadline,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_agent_leaves_a_live_attempts_pause_until_its_deadline() {
    let (_postgres, pgbouncer) = setup().await;
    pgbouncer.pause().await;
    let pauser = pauser(&[&pgbouncer]);
    let deadline = clock::unix_ms() + 2_000;
    pauser.recover(Some((attempt(deadline), 5))).await;
    assert!(matches!(pauser.resume(&claim("old", 4)).await, Err(PauseError::Stale(_))));
    flows(&pgbouncer, "the deadline ends the pause").await;
    assert!(clock::unix_ms() >= deadline, "it has ended too early");
    pgbouncer.pause().await;
    pauser.recover(Some((attempt(clock::unix_ms() - 1), 5))).await;
    assert_eq!(pgbouncer.flow().await, Flow::Active, "a deadline in the past owns nothing");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_agent_leaves_traffic_that_flows_to_whoever_pauses_it() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    pauser.recover(Some((attempt(clock::unix_ms() + 600_000), 5))).await;
    assert!(!pauser.status().borrow().paused);
    ends("a drain with nothing to wait for", pauser.drain()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_ahead_elsewhere_does_not_lengthen_an_adopted_pause() {
    let (_postgres, pgbouncer) = setup().await;
    pgbouncer.pause().await;
    let pauser =
        pauser_with(PauserOptions { adopt_ceiling: 2 * SECOND, ..pauser_options(&[&pgbouncer]) });
    let begun = Instant::now();
    pauser.recover(Some((attempt(clock::unix_ms() + 3_600_000), 5))).await;
    flows(&pgbouncer, "the ceiling ends the pause").await;
    assert!(begun.elapsed() >= 2 * SECOND, "{:?}", begun.elapsed());
}

/// With one thread, the pause cannot expire before the test has told of the other failover.
#[tokio::test]
async fn an_adopted_pause_ends_also_when_a_failover_began_and_stopped_since() {
    let (_postgres, pgbouncer) = setup().await;
    pgbouncer.pause().await;
    let gate = SharedGate::default();
    let options = PauserOptions { adopt_ceiling: 2 * SECOND, ..pauser_options(&[&pgbouncer]) };
    let pauser = Pauser::new(options, gate.clone(), discard());
    pauser.recover(Some((attempt(clock::unix_ms() + 1_000), 5))).await;
    gate.lock().observe_lock(LockSeen::Failover { token: 6 });
    // Its own pause may be in force, made by another agent of this machine.
    let begun = Instant::now();
    flows(&pgbouncer, "the ceiling ends the pause").await;
    assert!(begun.elapsed() >= 2 * SECOND, "{:?}", begun.elapsed());
    eventually("nothing is held", || async { !pauser.status().borrow().paused }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_stops_takes_its_pause_along() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap();
    pauser.stop().await;
    assert_eq!(pgbouncer.flow().await, Flow::Active);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_is_asked_to_stop_leaves_its_pause_to_whoever_ends_it() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser = pauser(&[&pgbouncer]);
    pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap();
    let draining = tokio::spawn({
        let pauser = pauser.clone();
        async move { pauser.drain().await }
    });
    // Until then its own attempt may ask again; another would take the pause over.
    let refused = || async {
        let error = pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await;
        matches!(error, Err(PauseError::Closing))
    };
    eventually("none begins", refused).await;
    assert!(!draining.is_finished() && pgbouncer.flow().await == Flow::Held);
    pauser.resume(&claim("a", 1)).await.unwrap();
    draining.await.unwrap();
    assert_eq!(pgbouncer.flow().await, Flow::Active);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_only_one_of_two_processes_can_make_is_undone_on_both() {
    let postgres = start_postgres().await;
    let port = free_port();
    let one = start_pgbouncer(port, postgres.port, "so_reuseport = 1").await;
    let mut two = start_pgbouncer(port, postgres.port, "so_reuseport = 1").await;
    let pauser =
        pauser_with(PauserOptions { resume_limit: margin(), ..pauser_options(&[&one, &two]) });
    assert_eq!(pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap(), 2);
    assert_eq!((one.flow().await, two.flow().await), (Flow::Held, Flow::Held));
    pauser.resume(&claim("a", 1)).await.unwrap();
    assert_eq!((one.flow().await, two.flow().await), (Flow::Active, Flow::Active));
    two.stop();
    let error = pauser.pause(&claim("b", 2), NEVER / 2, NEVER).await.unwrap_err();
    assert!(error.to_string().contains(two.socket().to_str().unwrap()), "{error}");
    assert_eq!(one.flow().await, Flow::Active);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_pgbouncer_is_resumed_when_it_thaws() {
    let (_postgres, pgbouncer) = setup().await;
    let pauser =
        pauser_with(PauserOptions { resume_limit: SECOND, ..pauser_options(&[&pgbouncer]) });
    pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap();
    pgbouncer.signal(Signal::SIGSTOP);
    let error = pauser.resume(&claim("a", 1)).await.unwrap_err();
    assert!(matches!(error, PauseError::Stuck { .. }), "{error:?}");
    assert!(pauser.status().borrow().paused);
    pgbouncer.signal(Signal::SIGCONT);
    flows(&pgbouncer, "it flows again by itself").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_that_waits_for_clients_to_leave_is_named_and_not_paused() {
    let (_postgres, pgbouncer) = setup().await;
    let client = connect(pgbouncer.port, "app").await.unwrap();
    assert_eq!(value(&client, "SELECT 1").await, "1");
    let version = pgbouncer.session().await.version().await.unwrap();
    let minor: u32 = version.split('.').nth(1).unwrap().parse().unwrap();
    // From 1.23 on it serves those that are there, but lets nobody resume it any more; before, it ends.
    pgbouncer.signal(Signal::SIGTERM);
    eventually("the signal is seen", || async { pgbouncer.log().contains("SIGTERM") }).await;
    let found = findings(&[pgbouncer.console()]).await;
    let told = |finding: &Finding| {
        finding.check.name() == "pgbouncer-answer"
            && finding.to_string().contains("start it, or remove its socket")
    };
    assert!(found.iter().any(told), "{found:?}");
    let pauser =
        pauser_with(PauserOptions { resume_limit: SHORT, ..pauser_options(&[&pgbouncer]) });
    let error = pauser.pause(&claim("a", 1), NEVER / 2, NEVER).await.unwrap_err();
    assert!(matches!(error, PauseError::Console { .. }), "{error:?}");
    let goes_on = client.simple_query("SELECT 2").await.is_ok();
    assert_eq!(goes_on, minor >= 23, "{version}");
}
