//! Single databases that are held, and flow again.

use std::{fs, time::Duration};

use futures_util::FutureExt;
use nix::sys::signal::Signal;
use pgcm::agent::pause::{Pauser, PauserOptions, book::Claim};
use pgcm::pgbouncer::by_name;
use pgcm_testing::{ends, equal, hang_limit};
use tokio_postgres::Client;

use crate::support::{
    NEVER, eventually,
    pgbouncer::{Pgbouncer, pauser_options, pauser_with, start_pgbouncer_with},
    postgres::{Postgres, connect, start_postgres, value},
};

/// In PgBouncer's order. Its console takes 63 bytes, and the third name needs quotes on top.
fn names() -> [String; 5] {
    ["app".into(), "b".repeat(63), "c-".repeat(31), "d \"quoted\"".into(), "zapp".into()]
}

/// A PgBouncer that makes a database for each name, and a client in each of [`names`]. Without one it stops listing them.
async fn start() -> (Postgres, Pgbouncer, Vec<Client>) {
    let postgres = start_postgres().await;
    let databases =
        format!("[databases]\n* = host=127.0.0.1 port={} dbname=postgres\n", postgres.port);
    let pgbouncer = start_pgbouncer_with(&databases, "").await;
    let mut clients = Vec::new();
    for name in names() {
        clients.push(connect(pgbouncer.port, &name).await.unwrap());
    }
    (postgres, pgbouncer, clients)
}

fn pauser(pgbouncer: &Pgbouncer, resume_limit: Duration) -> Pauser {
    let held_file = Some(pgbouncer.dir().join("held"));
    pauser_with(PauserOptions { held_file, resume_limit, ..pauser_options(&[pgbouncer]) })
}

async fn paused(pgbouncer: &Pgbouncer) -> Vec<String> {
    pgbouncer.databases().await.into_iter().filter(|it| it.paused).map(|it| it.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_the_console_cannot_take_keeps_no_other_database_from_its_hold_or_its_resume() {
    let (_postgres, pgbouncer, _clients) = start().await;
    let pauser = pauser(&pgbouncer, hang_limit());
    pauser.hold_in_outage(names().into(), NEVER).await.unwrap();
    let mut expected = names().to_vec();
    expected.remove(2);
    assert_eq!(paused(&pgbouncer).await, expected);
    assert_eq!(pauser.status().borrow().databases, expected);
    pauser.resume_in_outage(&names().into()).await;
    pauser.end_outage();
    assert_eq!(paused(&pgbouncer).await, [""; 0]);
    assert_eq!(pauser.status().borrow().databases, [""; 0]);
}

/// A fence is renewed just as the new primary becomes known. With one thread, the hold has not begun before the resume.
#[tokio::test]
async fn a_hold_that_nobody_awaits_any_more_does_not_come_after_its_resume() {
    let (_postgres, pgbouncer, _clients) = start().await;
    let pauser = pauser(&pgbouncer, hang_limit());
    assert!(pauser.hold_in_outage(vec!["app".into()], NEVER).now_or_never().is_none());
    pauser.resume_in_outage(&["app".into()].into()).await;
    pauser.end_outage();
    // This resumes nothing, and waits for whatever still runs.
    tokio::task::yield_now().await;
    pauser.resume_in_outage(&[].into()).await;
    assert_eq!(paused(&pgbouncer).await, [""; 0]);
    assert!(!pauser.status().borrow().in_outage);
}

#[tokio::test(flavor = "multi_thread")]
async fn such_a_name_in_the_file_of_an_earlier_process_is_forgotten() {
    let (_postgres, pgbouncer, _clients) = start().await;
    pgbouncer.command("PAUSE zapp").await;
    let file = pgbouncer.dir().join("held");
    fs::write(&file, serde_json::to_string(&names()).unwrap()).unwrap();
    pauser(&pgbouncer, hang_limit()).recover(None).await;
    assert_eq!(paused(&pgbouncer).await, [""; 0]);
    assert_eq!(fs::read_to_string(file).unwrap(), "[]");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_database_that_pgbouncer_no_longer_lists_stays_held_and_is_resumed() {
    let (_postgres, pgbouncer, clients) = start().await;
    let pauser = pauser(&pgbouncer, hang_limit());
    pauser.hold_in_outage(vec!["app".into()], NEVER).await.unwrap();
    drop(clients);
    eventually("it is not listed", async || equal(paused(&pgbouncer).await.len(), 0)).await;
    let first = pauser.status().borrow().overdue_at;
    pauser.hold_in_outage(vec!["app".into()], NEVER).await.unwrap();
    assert!(pauser.status().borrow().overdue_at > first, "the hold is renewed");
    pauser.resume_in_outage(&["app".into()].into()).await;
    pauser.end_outage();
    let query = async { value(&connect(pgbouncer.port, "app").await.unwrap(), "SELECT 1").await };
    assert_eq!(ends("a client gets its answer", query).await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_that_outlasts_its_expiry_is_reported_until_it_ends() {
    let (_postgres, pgbouncer, _clients) = start().await;
    let pauser = pauser(&pgbouncer, Duration::from_secs(1));
    let is_overdue = || pauser.status().borrow().overdue().is_some();
    pauser.hold_in_outage(vec!["app".into()], NEVER).await.unwrap();
    assert!(!is_overdue());
    pauser.hold_in_outage(vec!["app".into()], Duration::from_secs(5)).await.unwrap();
    pgbouncer.signal(Signal::SIGSTOP);
    eventually("the hold is overdue", async || is_overdue()).await;
    pgbouncer.signal(Signal::SIGCONT);
    eventually("the hold ends", async || equal(paused(&pgbouncer).await.len(), 0)).await;
    eventually("it is no longer overdue", async || !is_overdue()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_ends_the_transactions_of_its_databases_and_of_no_other() {
    let (_postgres, pgbouncer, clients) = start().await;
    let (fenced, other, console) = (&clients[0], &clients[4], pgbouncer.console());
    for client in [fenced, other] {
        client.simple_query("BEGIN").await.unwrap();
    }
    let idle = connect(pgbouncer.port, "app").await.unwrap();
    let (pauser, names) = (pauser(&pgbouncer, hang_limit()), ["app".to_owned()]);
    pauser.hold_in_outage(names.to_vec(), NEVER).await.unwrap();
    let left = by_name::disconnect(&console, &names, false).await.unwrap();
    let ends_single_clients = pgbouncer.is_since((1, 24)).await;
    assert_eq!(left.is_empty(), ends_single_clients);
    by_name::kill(&console, &left).await.unwrap();
    fenced.simple_query("COMMIT").await.unwrap_err();
    other.simple_query("COMMIT").await.unwrap();
    pauser.resume_in_outage(&names.into()).await;
    assert_eq!(idle.simple_query("SELECT 1").await.is_ok(), ends_single_clients);
    assert_eq!(value(&connect(pgbouncer.port, "app").await.unwrap(), "SELECT 1").await, "1");
}

/// PgBouncer fills a pool also while its database is paused by name, and then counts those logins as failed.
#[tokio::test(flavor = "multi_thread")]
async fn min_pool_size_makes_no_client_of_a_held_database_fail() {
    let postgres = start_postgres().await;
    let at = format!("host=127.0.0.1 port={} dbname=postgres", postgres.port);
    let databases = format!("[databases]\napp = {at}\nown = {at} min_pool_size=2\n");
    let pgbouncer = start_pgbouncer_with(&databases, "min_pool_size = 2").await;
    let (names, claim) = (["app", "own"], Claim { attempt: "a".into(), token: 1 });
    let mut clients = Vec::new();
    for name in names {
        clients.push(connect(pgbouncer.port, name).await.unwrap());
    }
    let pauser = pauser(&pgbouncer, hang_limit());
    let minimum = async || pgbouncer.session().await.minimum().await.unwrap();
    let is_full = async || {
        pgbouncer.session().await.pools().await.unwrap().iter().all(|it| it.idle_servers == 2)
    };
    eventually("the pools are full", is_full).await;

    pauser.hold(&claim, 1, names.map(String::from).into(), hang_limit(), NEVER).await.unwrap();
    assert_eq!(paused(&pgbouncer).await, ["app"]);
    let shown = pauser.activity().await.databases;
    assert_eq!(Vec::from_iter(shown.iter().map(|it| it.is_unholdable)), [false, true]);
    pauser.consoles()[0].connect().await.unwrap().reload().await.unwrap();
    assert_eq!(minimum().await, 0);
    // PgBouncer looks at its pools three times a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    pgbouncer.command("SET server_login_retry = 3600").await;
    pauser.give_up(&claim, 1, Vec::new()).await.unwrap();
    for client in &clients {
        assert_eq!(value(client, "SELECT 1").await, "1");
    }
    eventually("the setting is back", async || equal(minimum().await, 2)).await;
    assert_eq!(pauser.served("a", hang_limit()).await.unwrap().unserved, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_databases_with_long_names_all_flow_again() {
    let names = Vec::from_iter((0..1_000).map(|it| format!("{it:0>60}")));
    let entries = String::from_iter(names.iter().map(|it| format!("{it} = host=127.0.0.9\n")));
    let pgbouncer = start_pgbouncer_with(&format!("[databases]\n{entries}"), "").await;
    by_name::pause(&pgbouncer.console(), &names, None).await.unwrap();
    assert_eq!(paused(&pgbouncer).await.len(), names.len());
    by_name::resume(&pgbouncer.console(), &names).await.unwrap();
    assert_eq!(paused(&pgbouncer).await, [""; 0]);
}
