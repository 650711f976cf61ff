//! What is found on a standby that could not be promoted at once, or that nobody would reach as the primary.

use std::{
    collections::HashMap, net::TcpListener, os::unix::fs::symlink, sync::OnceLock, time::Instant,
};

use pgcm::agent::{checks::Checks, mover::Mover};
use pgcm_system::log::discard;
use pgcm_testing::goal;
use tokio::sync::watch;

use super::*;
use crate::support::{
    daemon::{Daemon, tools},
    etcd::no_etcd,
    free_port,
    postgres::value,
};

/// Supervise's access to `server`, which others are to reach at `address`.
fn observer(server: &Server, address: &str) -> Postgres {
    let address = Some(watch::channel(address.parse().expect("an address")).1);
    Postgres::new(PostgresOptions { address, ..server.options() })
}

#[tokio::test]
async fn a_session_that_replay_waits_for_is_named_and_ended_before_clients_are_held() {
    is_named_and_ended("BEGIN", "idle in transaction").await;
}

#[tokio::test]
async fn a_session_whose_activity_is_not_tracked_is_named_and_ended_too() {
    is_named_and_ended("SET track_activities = off; BEGIN", "disabled").await;
}

/// The replay waits for a session that has run `begin`, and that has this `state`.
async fn is_named_and_ended(begin: &str, state: &str) {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE TABLE shelf AS SELECT 1 AS item").await.expect("made");
    let standby = start_standby(&primary, "pg02").await;
    let checks = checks("pg02", &standby, scene(HEALTHY, &[]));
    let report = connect(standby.port, "postgres").await.expect("connected");
    let pid = value(&report, "SELECT pg_backend_pid()").await;
    report.batch_execute(begin).await.expect("begun");
    report.batch_execute("SELECT count(*) FROM shelf").await.expect("read");
    finds_no(&checks, "blocked-replay").await;

    sql.batch_execute("ALTER TABLE shelf ADD COLUMN note text").await.expect("altered");
    let words = format!("it waits for PID {pid} (postgres on postgres, \"\", {state}");
    finds(&checks, "blocked-replay", Warn, &words).await;
    let found = checks.findings(&terms("pg02")).await;
    assert!(!found.iter().any(|one| one.to_string().contains("shelf")), "texts stay: {found:?}");

    let caught_up =
        observer(&standby, "127.0.0.1").catch_up(hang_limit(), |_| {}).await.expect("an answer");
    let ended: Vec<_> = caught_up.ended.iter().map(|one| one.pid.to_string()).collect();
    assert_eq!((ended, caught_up.missing_bytes), (vec![pid], 0));
    let there = connect(standby.port, "postgres").await.expect("connected");
    there.batch_execute("SELECT note FROM shelf").await.expect("replayed");
    assert!(report.batch_execute("SELECT 1").await.is_err(), "the session has ended");
}

#[tokio::test]
async fn a_transaction_is_ended_that_once_had_a_snapshot_which_the_replay_waits_for() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE ROLE gone").await.expect("made");
    let standby = start_standby(&primary, "pg02").await;
    let report = connect(standby.port, "postgres").await.expect("connected");
    let pid = value(&report, "SELECT pg_backend_pid()").await;
    report.batch_execute("BEGIN; DECLARE page CURSOR FOR SELECT 1").await.expect("begun");
    // All databases share this catalog.
    sql.batch_execute("DROP ROLE gone").await.expect("dropped");
    let observer = observer(&standby, "127.0.0.1");
    eventually("the replay waits", async || {
        sql.batch_execute("VACUUM pg_authid").await.expect("cleaned");
        !observer.replay_blockers().await.expect("an answer").is_empty()
    })
    .await;
    report.batch_execute("CLOSE page").await.expect("the snapshot is dropped");

    let caught_up = observer.catch_up(hang_limit(), |_| {}).await.expect("an answer");
    let ended: Vec<_> = caught_up.ended.iter().map(|one| one.pid.to_string()).collect();
    assert_eq!((ended, caught_up.missing_bytes), (vec![pid], 0));
}

#[tokio::test]
async fn a_short_query_is_not_ended_however_long_the_replay_takes() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE TABLE shelf AS SELECT 1 AS item").await.expect("made");
    let standby = start_standby(&primary, "pg02").await;
    let there = connect(standby.port, "postgres").await.expect("connected");
    let replays = async || value(&there, "SELECT to_regclass('shelf') IS NOT NULL").await == "t";
    eventually("the table is there", replays).await;
    there.batch_execute("SELECT pg_wal_replay_pause()").await.expect("paused");
    let fill = "CREATE TABLE t AS SELECT repeat(md5(n::text), 40) FROM generate_series(1, 10000) n;
                ALTER TABLE shelf ADD COLUMN note text";
    sql.batch_execute(fill).await.expect("made");
    let report = connect(standby.port, "postgres").await.expect("connected");
    report.batch_execute("BEGIN; SELECT count(*) FROM shelf").await.expect("begun");
    let observer = observer(&standby, "127.0.0.1");
    let (resumed, ended_after) = (OnceLock::new(), OnceLock::new());
    let short_query = async {
        // Much longer than the patience with a query.
        tokio::time::sleep(Duration::from_secs(1)).await;
        resumed.get_or_init(Instant::now);
        there.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resumed");
        let waits = async || {
            let blockers = observer.replay_blockers().await.expect("an answer");
            !blockers.is_empty() || ended_after.get().is_some()
        };
        eventually("the replay waits", waits).await;
        report.batch_execute("COMMIT").await
    };
    let catching_up = observer.catch_up(hang_limit(), |_| {
        ended_after.get_or_init(|| resumed.get().map_or(Duration::ZERO, Instant::elapsed));
    });
    let (caught_up, committed) = tokio::join!(catching_up, short_query);
    caught_up.expect("an answer");
    match ended_after.get() {
        None => committed.expect("the session is still there"),
        // On a busy machine the query was not short.
        Some(after) => {
            assert!(*after >= Duration::from_millis(500), "it was ended after {after:?}")
        }
    }
}

#[tokio::test]
async fn short_queries_are_not_ended_although_the_replay_waits_for_one_after_the_other() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let tables: Vec<_> = (0..15).map(|number| format!("shelf_{number}")).collect();
    for table in &tables {
        sql.batch_execute(&format!("CREATE TABLE {table} ()")).await.expect("made");
    }
    let standby = start_standby(&primary, "pg02").await;
    let (mut readers, mut begun) = (Vec::new(), HashMap::new());
    // Postgres does not show when a transaction began if `track_activities` is off.
    for tracks in ["on", "off"].iter().cycle().take(tables.len()) {
        let reader = connect(standby.port, "postgres").await.expect("connected");
        reader.batch_execute(&format!("SET track_activities = {tracks}")).await.expect("set");
        let pid = value(&reader, "SELECT pg_backend_pid()").await;
        begun.insert(pid.clone(), OnceLock::new());
        readers.push((pid, reader));
    }
    let read = async |place: usize| {
        let (pid, reader) = &readers[place];
        begun[pid].get_or_init(Instant::now);
        reader.batch_execute(&format!("BEGIN; SELECT FROM {}", tables[place])).await
    };
    read(0).await.expect("begun");
    for table in &tables {
        sql.batch_execute(&format!("ALTER TABLE {table} ADD COLUMN note text"))
            .await
            .expect("altered");
    }
    let observer = observer(&standby, "127.0.0.1");
    let waits = async || !observer.replay_blockers().await.expect("an answer").is_empty();
    eventually("the replay waits", waits).await;
    let queries = async {
        for (place, (_, reader)) in readers.iter().enumerate() {
            // On a busy machine a query is not short, and may have been ended.
            if place + 1 < readers.len() {
                let _ = read(place + 1).await;
            }
            let _ = reader.batch_execute("SELECT pg_sleep(0.1); COMMIT").await;
        }
    };
    let catching_up = observer.catch_up(hang_limit(), |ended| {
        let age = begun[&ended.pid.to_string()].get().map(Instant::elapsed);
        assert!(age >= Some(Duration::from_millis(500)), "{ended} was ended after {age:?}");
    });
    let (caught_up, ()) = tokio::join!(catching_up, queries);
    assert_eq!(caught_up.expect("an answer").missing_bytes, 0);
}

#[tokio::test]
async fn a_series_of_short_queries_is_ended_only_if_it_keeps_the_replay_far_behind() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE TABLE shelf ()").await.expect("made");
    let standby = start_standby(&primary, "pg02").await;
    let there = connect(standby.port, "postgres").await.expect("connected");
    there.batch_execute("ALTER SYSTEM SET max_standby_streaming_delay = -1").await.expect("set");
    there.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    // Between two queries of a single reader, the replay could run to its end.
    let mut readers = Vec::new();
    for seconds in [0.1, 0.13] {
        let reader = connect(standby.port, "postgres").await.expect("connected");
        let reads = format!(
            "DO $$ BEGIN LOOP PERFORM FROM shelf; PERFORM pg_sleep({seconds}); COMMIT; END LOOP; END $$"
        );
        readers.push(tokio::spawn(async move { reader.batch_execute(&reads).await }));
    }
    let sleeps = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    eventually("the readers run", async || value(&there, sleeps).await == "2").await;
    let locks = "DO $$ BEGIN FOR n IN 1..5000 LOOP
                     SET LOCAL synchronous_commit = off; LOCK shelf; COMMIT;
                 END LOOP; END $$";
    sql.batch_execute(locks).await.expect("locked");
    let observer = observer(&standby, "127.0.0.1");
    let waits = async || !observer.replay_blockers().await.expect("an answer").is_empty();
    eventually("the replay waits", waits).await;
    let near = observer.catch_up(hang_limit(), |_| {}).await.expect("an answer");
    // On a busy machine a query is not short.
    assert!(near.missing_bytes == 0 && near.ended.iter().all(|it| it.age_ms >= 500), "{near:?}");

    let fill = "SELECT pg_logical_emit_message(true, 'fill', repeat('x', 8 << 20))";
    sql.batch_execute(fill).await.expect("written");
    let is_far = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() > 8 << 20";
    let is_far =
        async || readers.iter().any(|it| it.is_finished()) || value(&there, is_far).await == "t";
    eventually("the replay is far behind", is_far).await;
    let far = observer.catch_up(hang_limit(), |_| {}).await.expect("an answer");
    assert!(far.missing_bytes == 0 && near.ended.len() + far.ended.len() > 0, "{far:?}");
}

#[tokio::test]
async fn a_promotion_is_unblocked_even_if_it_comes_after_the_time_limit_of_its_move() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE TABLE shelf ()").await.expect("made");
    let standby = start_standby(&primary, "pg02").await;
    let there = connect(standby.port, "postgres").await.expect("connected");
    reconfigure(&there, &["max_standby_streaming_delay = -1", "max_standby_archive_delay = -1"])
        .await;
    let observer = Arc::new(observer(&standby, "127.0.0.1"));
    let manager = manager("pg02", scene(HEALTHY, &[]));
    let mover = Arc::new(Mover::new(
        "pg02".to_owned(),
        manager,
        Arc::clone(&observer),
        no_etcd(),
        discard(),
    ));
    // Each task holds a clone.
    let has_tasks = async |count: usize| Arc::strong_count(&mover) == 1 + count;
    mover.unblock_promotion(Duration::ZERO);
    mover.unblock_promotion(Duration::ZERO);
    eventually("the second task has replaced the first", || has_tasks(1)).await;

    let report = connect(standby.port, "postgres").await.expect("connected");
    let pid = value(&report, "SELECT pg_backend_pid()").await;
    report.batch_execute("BEGIN; SELECT FROM shelf").await.expect("begun");
    sql.batch_execute("ALTER TABLE shelf ADD COLUMN note text").await.expect("altered");
    let waits = async || !observer.replay_blockers().await.expect("an answer").is_empty();
    eventually("the replay waits", waits).await;
    report.batch_execute("SELECT pg_sleep(2)").await.expect("nobody has asked for a promotion");

    there.batch_execute("SELECT pg_promote(wait => false)").await.expect("asked");
    eventually("the task ends", || has_tasks(0)).await;
    assert_eq!(value(&there, "SELECT pg_is_in_recovery()").await, "f");
    let ended: Vec<_> = mover.ended_for_promotion().iter().map(|it| it.pid.to_string()).collect();
    assert_eq!(ended, [pid]);
}

#[tokio::test]
async fn a_standby_that_cannot_replay_in_time_is_said_to_be_behind() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let standby = start_standby(&primary, "pg02").await;
    let there = connect(standby.port, "postgres").await.expect("connected");
    there.batch_execute("SELECT pg_wal_replay_pause()").await.expect("paused");
    let fill = "CREATE TABLE t AS SELECT repeat(md5(n::text), 40) FROM generate_series(1, 10000) n";
    sql.batch_execute(fill).await.expect("made");
    let observer = observer(&standby, "127.0.0.1");
    eventually("much is received and not replayed", || async {
        let caught_up = observer.catch_up(Duration::ZERO, |_| {}).await.expect("an answer");
        caught_up.missing_bytes > 8 << 20
    })
    .await;
    there.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resumed");
    let caught_up = observer.catch_up(hang_limit(), |_| {}).await.expect("an answer");
    assert_eq!((caught_up.missing_bytes, caught_up.ended), (0, Vec::new()));
}

#[tokio::test]
async fn settings_that_delay_or_prevent_a_promotion_are_named() {
    let target = ["recovery_target_time=2020-01-01 00:00:00+00"];
    let server = start_postgres_with(directory(), &target).await;
    let words = "recovery_target_time = 2020-01-01 00:00:00+00 is set on pg0";
    finds(&checks("pg02", &server, scene(HEALTHY, &[])), "recovery-target", Refuse, words).await;
    finds(&checks("pg03", &server, scene(HEALTHY, &[])), "recovery-target", Warn, words).await;

    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let checks = checks("pg02", &server, scene(HEALTHY, &[]));
    // On a busy machine every program takes long to start. A unit test shows which times are mentioned.
    let observer = observer(&server, "127.0.0.1");
    let answers_after = async || {
        let settings = observer.recovery_settings().await.expect("an answer");
        let takes = observer.archive_answers_after().await.expect("it starts");
        settings.has_restore_command.then_some(takes)
    };
    reconfigure(&sql, &["restore_command = 'test %f = 100%%'"]).await;
    let took = eventually("the archive is asked", answers_after).await;
    goal("a fast restore_command is not mentioned", took, Duration::from_millis(20));
    // In the sandbox of supervise a command may fail at once. Only Postgres gives its children this variable.
    let only_in_postgres = "restore_command = 'test -n \"$PGSYSCONFDIR\" && sleep 600'";
    for (setting, severity, words) in [
        (only_in_postgres, Refuse, "calls it up to 5 times while clients"),
        ("recovery_end_command = 'true'", Warn, "clients wait until it has ended"),
    ] {
        reconfigure(&sql, &[setting]).await;
        finds(&checks, "recovery-commands", severity, words).await;
    }
    reconfigure(&sql, &["restore_command = '/missing %f %p'"]).await;
    finds(&checks, "unchecked", Warn, "cannot run it").await;
}

#[tokio::test]
async fn a_standby_that_would_refuse_all_writes_as_the_primary_is_named() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let checks = |node: &str| checks(node, &server, scene(HEALTHY, &[]));
    let remedy = "run there: ALTER SYSTEM SET default_transaction_read_only = off";
    reconfigure(&sql, &["default_transaction_read_only = on"]).await;
    finds(&checks("pg02"), "read-only", Refuse, remedy).await;
    finds(&checks("pg03"), "read-only", Warn, remedy).await;
    reconfigure(&sql, &["default_transaction_read_only = off"]).await;
    finds_no(&checks("pg02"), "read-only").await;
}

#[tokio::test]
async fn the_settings_of_clients_are_told_although_pgcm_has_its_own() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    for setting in
        ["search_path = app, public", "statement_timeout = '1min'", "TimeZone = 'Etc/UTC'"]
    {
        sql.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await.expect("set");
    }
    let found = checks("pg02", &server, scene(HEALTHY, &[]))
        .inventory(&terms("pg02"))
        .await
        .client_settings;
    for expected in [
        "search_path = app,public",
        "statement_timeout = 60000 ms",
        "lock_timeout = 0 ms",
        "wal_sender_timeout = 60000 ms",
        "TimeZone = UTC",
        "synchronous_commit = on",
        "archive_mode = off",
    ] {
        assert!(found.iter().any(|one| one == expected), "{expected}: {found:?}");
    }
    assert_eq!(found.len(), 11, "{found:?}");
}

#[tokio::test]
async fn a_target_without_the_files_of_an_extension_refuses() {
    let preload = ["shared_preload_libraries=auto_explain"];
    let server = start_postgres_with(directory(), &preload).await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE DATABASE shop").await.expect("made");
    let shop = connect(server.port, "shop").await.expect("connected");
    shop.batch_execute("CREATE EXTENSION hstore").await.expect("made");
    let checks = checks("pg02", &server, scene(HEALTHY, &[]));
    assert_eq!(
        checks.inventory(&terms("pg02")).await.preloaded_libraries.as_deref(),
        Some("auto_explain")
    );
    finds_no(&checks, "extensions").await;
    // The catalog of a primary that has other files.
    for (change, words) in [
        ("pg_extension SET extversion = '99.1' WHERE extname = 'hstore'", "hstore 99.1 (its files"),
        (
            "pg_proc SET probin = '$libdir/postgis-3' WHERE proname = 'hstore_in'",
            "$libdir/postgis-3 (first seen in database shop)",
        ),
    ] {
        shop.batch_execute(&format!("UPDATE {change}")).await.expect("changed");
        finds(&checks, "extensions", Refuse, words).await;
    }
}

#[tokio::test]
async fn a_server_that_nobody_can_reach_is_found_and_is_not_healthy() {
    let server = start_postgres().await;
    let checks = |node: &str, address: &str| SuperviseChecks {
        postgres: Arc::new(observer(&server, address)),
        ..checks(node, &server, scene(HEALTHY, &[]))
    };
    let words = format!("does not listen at 127.0.0.3:{}", server.port);
    finds(&checks("pg02", "127.0.0.3"), "unreachable", Refuse, &words).await;
    finds(&checks("pg03", "127.0.0.3"), "unreachable", Warn, &words).await;
    finds_no(&checks("pg02", "127.0.0.2"), "unreachable").await;
    let postgres = component(&checks("pg01", "127.0.0.3"), "postgres").await.expect("there");
    assert_eq!(postgres.verdict, Verdict::Failed, "{}", postgres.message);
    assert!(postgres.message.contains(&words), "{}", postgres.message);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_load_balancer_is_sent_to_a_primary_that_nobody_can_reach() {
    let (etcd, server, tools) = (start_etcd().await, start_postgres().await, tools());
    let _standby = start_standby(&server, "pg02").await;
    // The server answers here as if it had another port, where nobody listens.
    let (dir, port) = (directory(), free_port());
    let socket = |port: u16| format!(".s.PGSQL.{port}");
    symlink(server.socket_dir().join(socket(server.port)), dir.path().join(socket(port)))
        .expect("linked");
    let sections = format!(
        "[pacemaker]\npoll-interval = \"100ms\"\n[postgres]\nsocket-dir = {:?}\nport = {port}\n",
        dir.path()
    );
    let supervise = Daemon::start("supervise", &etcd, &sections, tools.path());
    supervise.answers("/health", 503, &format!("does not listen at 127.0.0.1:{port}")).await;
    supervise.answers("/primary", 503, "none").await;
    let _listens = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
    supervise.answers("/health", 200, "healthy").await;
    supervise.answers("/primary", 200, "primary").await;
}
