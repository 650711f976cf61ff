//! The time after a resume, in which the pools of a real PgBouncer log in again.

use std::time::Duration;

use pgcm::{
    agent::{
        pause::{Pauser, PauserOptions, book::Claim},
        proxy::reload::{Change, Expected, Process, follow},
    },
    pgbouncer::overrides::Setting,
};
use pgcm_testing::{ends, equal, hang_limit};
use tokio::time::sleep;

use crate::support::{
    NEVER, eventually, free_port,
    pgbouncer::{Pgbouncer, pauser_options, pauser_with, start_pgbouncer},
    postgres::{Postgres, connect, start_postgres, value},
    wire::Wire,
};

/// PgBouncer's own `server_connect_timeout`.
const OWN: Duration = Duration::from_secs(4);

/// A PgBouncer that reaches Postgres through a wire, and has no connection to it.
async fn start() -> (Postgres, Wire, Pgbouncer) {
    let postgres = start_postgres().await;
    let wire = Wire::to(&format!("127.0.0.1:{}", postgres.port)).await;
    let own = format!("server_connect_timeout = {}", OWN.as_secs());
    let pgbouncer = start_pgbouncer(free_port(), wire.port, &own).await;
    (postgres, wire, pgbouncer)
}

pub(crate) fn pauser(pgbouncer: &Pgbouncer) -> Pauser {
    let held_file = Some(pgbouncer.dir().join("held"));
    pauser_with(PauserOptions { held_file, ..pauser_options(&[pgbouncer]) })
}

fn claim() -> Claim {
    Claim { attempt: "a".into(), token: 1 }
}

async fn has_limit(pgbouncer: &Pgbouncer, limit: Duration) {
    has(pgbouncer, Setting::ServerConnectTimeout, limit.as_secs_f64()).await;
}

async fn has(pgbouncer: &Pgbouncer, setting: Setting, value: f64) {
    let shown =
        async || equal(pgbouncer.session().await.value(setting).await.unwrap(), Some(value));
    eventually("the setting has this value", shown).await;
}

async fn clients_wait(pgbouncer: &Pgbouncer, count: u64) {
    let pools = async || pgbouncer.session().await.pools().await.unwrap();
    let waiting =
        async || equal(pools().await.iter().map(|it| it.waiting_clients).sum::<u64>(), count);
    eventually("so many clients wait", waiting).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_login_after_a_pause_is_no_error_and_its_wait_is_reported() {
    let (_postgres, wire, pgbouncer) = start().await;
    let (pauser, port) = (pauser(&pgbouncer), pgbouncer.port);
    let (held, late) = (connect(port, "app").await.unwrap(), connect(port, "app").await.unwrap());
    pauser.pause(&claim(), NEVER / 2, NEVER).await.unwrap();
    wire.cut(true);
    let held = tokio::spawn(async move { value(&held, "SELECT 1").await });
    clients_wait(&pgbouncer, 1).await;
    has_limit(&pgbouncer, NEVER).await;
    pauser.resume(&claim()).await.unwrap();

    // A RELOAD would bring back the value of the file.
    let mut processes = vec![Process::new(pauser.consoles()[0].clone())];
    follow(&mut processes, Expected::default(), Change::Primary).await.remove(0).unwrap();
    sleep(OWN + Duration::from_secs(1)).await;
    let late = tokio::spawn(async move { value(&late, "SELECT 2").await });
    clients_wait(&pgbouncer, 2).await;
    assert!(pauser.served("a", Duration::from_millis(1)).await.unwrap().is_pending);

    wire.cut(false);
    assert_eq!([held.await.unwrap(), late.await.unwrap()], ["1", "2"]);
    let served = pauser.served("a", hang_limit()).await.unwrap();
    assert!(served.longest_wait_ms > OWN.as_secs() * 1_000, "{served:?}");
    assert_eq!((served.unserved, served.is_pending), (0, false));
    assert_eq!(pauser.served("b", hang_limit()).await, None);
    has_limit(&pgbouncer, OWN).await;
    assert!(!pgbouncer.log().contains("connect timeout"), "{}", pgbouncer.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_gives_up_while_it_is_held_is_counted() {
    let (_postgres, _wire, pgbouncer) = start().await;
    let pauser = pauser(&pgbouncer);
    let client = connect(pgbouncer.port, "app").await.unwrap();
    pgbouncer.command("SET query_wait_timeout = 3").await;
    pauser.pause(&claim(), NEVER / 2, NEVER).await.unwrap();
    ends("the client gets its error", client.simple_query("SELECT 1")).await.unwrap_err();
    pauser.resume(&claim()).await.unwrap();
    assert_eq!(pauser.served("a", hang_limit()).await.unwrap().unserved, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_process_restores_a_limit_that_a_killed_one_had_raised() {
    let (_postgres, _wire, pgbouncer) = start().await;
    let file = pgbouncer.dir().join("settings");
    let console = || pgbouncer.console().with_overrides(file.clone());
    console().connect().await.unwrap().extend_logins(NEVER).await.unwrap();
    has_limit(&pgbouncer, NEVER).await;
    let _pauser = pauser_with(PauserOptions { consoles: vec![console()], ..pauser_options(&[]) });
    has_limit(&pgbouncer, OWN).await;
    eventually("the file is gone", async || !file.exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_pause_that_has_expired_a_silent_server_is_noticed_as_soon_as_ever() {
    let (_postgres, wire, pgbouncer) = start().await;
    let (pauser, client) = (pauser(&pgbouncer), connect(pgbouncer.port, "app").await.unwrap());
    pauser.pause(&claim(), OWN - Duration::from_secs(1), OWN).await.unwrap();
    wire.cut(true);
    tokio::spawn(async move { client.simple_query("SELECT 1").await });
    eventually("the login fails", async || pgbouncer.log().contains("connect timeout")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_the_pause_has_ended_is_counted() {
    let (_postgres, wire, pgbouncer) = start().await;
    let pauser = pauser(&pgbouncer);
    wire.cut(true);
    let client = tokio::spawn(connect(pgbouncer.port, "app"));
    clients_wait(&pgbouncer, 1).await;
    pauser.pause(&claim(), NEVER / 2, NEVER).await.unwrap();
    wire.cut(false);
    pauser.resume(&claim()).await.unwrap();
    client.await.unwrap().unwrap();
    assert_eq!(pauser.served("a", hang_limit()).await.unwrap().ended_logins, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_whose_login_a_crash_hold_has_ended_logs_in_without_waiting_for_its_retry() {
    let (_postgres, wire, pgbouncer) = start().await;
    let (pauser, own) = (pauser(&pgbouncer), NEVER.as_secs_f64());
    pgbouncer.command(&format!("SET server_login_retry = {own}")).await;
    wire.cut(true);
    let client = tokio::spawn(connect(pgbouncer.port, "app"));
    clients_wait(&pgbouncer, 1).await;
    pauser.hold_in_outage(vec!["app".into()], NEVER).await.unwrap();
    has(&pgbouncer, Setting::ServerLoginRetry, 0.2).await;
    wire.cut(false);
    pauser.resume_in_outage(&["app".to_owned()].into()).await;
    pauser.end_outage();
    ends("the client is served", client).await.unwrap().unwrap();
    eventually("the rush is over", async || !pauser.status().borrow().is_rush).await;
    // Waiting for something not to happen: a pool without a waiting client logs in later.
    tokio::time::sleep(Duration::from_secs(2)).await;
    has(&pgbouncer, Setting::ServerLoginRetry, 0.2).await;
    pauser.stop().await;
    has(&pgbouncer, Setting::ServerLoginRetry, own).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_get_their_time_ahead_also_if_single_databases_were_held_first() {
    let (_postgres, _wire, pgbouncer) = start().await;
    let (pauser, _client) = (pauser(&pgbouncer), connect(pgbouncer.port, "app").await.unwrap());
    pgbouncer.command("SET server_login_retry = 3").await;
    pauser.hold(&claim(), 0, vec!["app".into()], NEVER / 2, NEVER).await.unwrap();
    has(&pgbouncer, Setting::ServerLoginRetry, 0.2).await;
    has_limit(&pgbouncer, OWN).await;
    pauser.pause(&claim(), NEVER / 2, NEVER).await.unwrap();
    has_limit(&pgbouncer, NEVER).await;
    pauser.resume(&claim()).await.unwrap();
    has(&pgbouncer, Setting::ServerLoginRetry, 3.0).await;
}
