//! What the configuration of a server lacks, although everything works.

use std::{fs, os::unix::fs::symlink};

use pgcm::tls::issue::{Validity, Wish};

use super::*;
use crate::support::certificates::{cluster_ca, days, signed, wish};

#[tokio::test]
async fn what_a_configuration_lacks_is_named_before_anybody_needs_it() {
    let dir = directory();
    // The server prints to this file.
    symlink("/dev/null", dir.path().join("log")).expect("linked");
    let server = start_postgres_with(dir, &[]).await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&checks, "server-log", Warn, "the log of Postgres on pg01 is lost").await;
    let _standby = start_standby(&server, "pg02").await;
    finds(&checks, "kept-wal", Warn, "pg01 keeps no WAL for pg02: ").await;

    let sql = connect(server.port, "postgres").await.expect("connected");
    let settings =
        ["wal_keep_size = '64MB'", "max_connections = 123", "synchronous_standby_names = 'pg02'"];
    reconfigure(&sql, &settings).await;
    finds(&checks, "pending-restart", Warn, "max_connections changed on pg01").await;
    finds(&checks, "wal-sender-timeout", Warn, "wal_sender_timeout is 1min on pg01").await;
    let found = checks.findings(&terms("pg02")).await;
    assert!(!has(&found, "kept-wal"), "{found:?}");
    assert!(!has(&found, "start"), "a new value is no error: {found:?}");

    let logs = start_postgres().await;
    let found = self::checks("pg01", &logs, scene(HEALTHY, &[])).findings(&terms("pg02")).await;
    let lacks = ["server-log", "kept-wal", "pending-restart", "wal-sender-timeout"];
    assert!(!found.iter().any(|one| lacks.contains(&one.check.name())), "{found:?}");
}

#[tokio::test]
async fn settings_for_recovery_ask_for_a_restart_only_on_a_standby() {
    let primary = start_postgres().await;
    let standby = start_standby(&primary, "pg02").await;
    let sql = connect(standby.port, "postgres").await.expect("connected");
    sql.batch_execute("ALTER SYSTEM SET recovery_target_timeline = current").await.expect("set");
    let observer = Postgres::new(standby.options());
    let pending = async || observer.pending().await.expect("an answer").settings;
    assert_eq!(pending().await, ["recovery_target_timeline"]);
    sql.batch_execute("SELECT pg_promote()").await.expect("promoted");
    assert_eq!(pending().await, [""; 0]);
}

#[tokio::test]
async fn a_primary_that_would_not_start_again_is_not_stopped() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let sql = connect(server.port, "postgres").await.expect("connected");
    let version = sql.query_one("SELECT current_setting('server_version_num')::int", &[]).await;
    let loads_libraries = version.expect("an answer").get::<_, i32>(0) >= 150_000;
    for (file, line, words, needs_loading) in [
        ("postgresql.conf", "work_mem = lots", "work_mem: setting could not be applied", false),
        ("pg_hba.conf", "host all all nonsense", "pg_hba.conf, line", false),
        ("postgresql.conf", "shared_preload_libraries = missing", "\"missing\"", true),
        ("postgresql.auto.conf", "ssl = on", "server.crt", true),
        // The unit of supervise has a /tmp of its own, so this is the server's.
        (
            "postgresql.conf",
            "ssl = on\nssl_cert_file = '/tmp/gone/a.crt'",
            "\"/tmp/gone/a.crt\"",
            true,
        ),
    ] {
        let file = server.socket_dir().join("data").join(file);
        let text = fs::read_to_string(&file).expect("made by initdb");
        fs::write(&file, format!("{text}{line}\n")).expect("writable");
        if loads_libraries || !needs_loading {
            finds(&checks, "start", Refuse, words).await;
        }
        fs::write(&file, format!("{text}\n")).expect("writable");
    }
    let rules = server.socket_dir().join("data/pg_hba.conf");
    let text = fs::read_to_string(&rules).expect("made by initdb");
    fs::write(&rules, format!("{text}hostssl all all all reject\n")).expect("writable");
    let found = checks.findings(&terms("pg02")).await;
    let is_about_start = |one: &Finding| one.to_string().contains("start again");
    assert!(!found.iter().any(is_about_start), "{found:?}");
    sql.batch_execute("SELECT 1").await.expect("the server has not noticed the tests");
}

#[tokio::test]
async fn a_certificate_of_postgres_that_expires_soon_is_named_before_clients_refuse_it() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    // `ssl_cert_file` is relative to the data directory. Nobody connects by TLS here, so no key is needed.
    let file = server.socket_dir().join("data/server.crt");
    let install = |days_left| {
        let validity = Validity { begins_unix_s: 0, ..days(days_left) };
        let own = signed(cluster_ca(), &Wish { validity, ..wish("pg01") });
        fs::write(&file, own.certificate).expect("writable");
    };
    let shown = async || component(&checks, "certificate").await;
    install(10);
    assert_eq!(shown().await, None, "a server without TLS needs no certificate");
    let sql = connect(server.port, "postgres").await.expect("connected");
    reconfigure(&sql, &["ssl = on"]).await;
    eventually("its end is named", || async { shown().await.is_some() }).await;
    let found = shown().await.expect("named");
    let remedy = format!("renew {} there, and run: SELECT pg_reload_conf()", file.display());
    assert_eq!(found.verdict, Verdict::Degraded, "{found:?}");
    assert!(found.message.ends_with(&remedy), "{found:?}");
    install(20);
    assert_eq!(shown().await, None, "it has been renewed");
}

#[tokio::test]
async fn a_server_says_what_a_restart_would_change_and_in_which_direction() {
    let server = start_postgres().await;
    let postgres = Postgres::new(server.options());
    let before = postgres.pending().await.expect("answered");
    assert!(before.settings.is_empty() && before.errors.is_empty(), "{before:?}");
    assert_eq!(postgres.started_unix_ms().await.expect("answered"), before.started_unix_ms);

    let sql = connect(server.port, "postgres").await.expect("connected");
    // Nobody reloads.
    for change in [
        "max_locks_per_transaction = 63",
        "max_worker_processes = 33",
        "max_files_per_process = 999",
        "work_mem = '5MB'",
    ] {
        sql.batch_execute(&format!("ALTER SYSTEM SET {change}")).await.expect(change);
    }
    let after = postgres.pending().await.expect("answered");
    assert_eq!(
        after.settings,
        ["max_files_per_process", "max_locks_per_transaction", "max_worker_processes"]
    );
    assert_eq!(after.lowered, ["max_locks_per_transaction"]);
    assert_eq!(after.raised, ["max_worker_processes"]);
    assert!(after.errors.is_empty(), "{after:?}");
}
