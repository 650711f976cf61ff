//! What a supervise finds in the way of a planned failover: real Postgres, recorded Pacemaker.

mod cluster;
mod commits;
mod omissions;
mod permission;
mod readiness;
mod replication;
mod sessions;
mod unlogged;
mod walsenders;

use crate::support;

use std::{
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use nix::sys::signal::Signal;
use pgcm::{
    agent::{checks::Checks, supervise::checks::SuperviseChecks},
    checks::MoveParameters,
    etcd::{Etcd, Put},
    model::{
        cluster::{CLUSTER, ClusterView, Primary},
        finding::{
            Finding,
            Severity::{self, Refuse, Warn},
        },
        health::Verdict,
    },
};
use pgcm_pacemaker::crm_mon::PacemakerView;
use pgcm_postgres::{
    facts::LocalFacts,
    lsn::Lsn,
    observer::{Postgres, PostgresOptions},
    standby::Standby,
};
use pgcm_testing::{Says, hang_limit};
use support::{
    etcd::{client, no_etcd, start_etcd},
    eventually,
    postgres::{Postgres as Server, connect, start_postgres, start_postgres_with, start_standby},
    process::{Process, directory, directory_in, postgres_binary},
    stage::{HEALTHY, Scene, World, manager},
};

/// Pacemaker that says `crm_mon`; its facts of Postgres are not used here.
pub(crate) fn scene(crm_mon: &str, constraints: &[&str]) -> Scene {
    Scene(Arc::new(Mutex::new(World {
        crm_mon: (0, crm_mon.to_owned()),
        constraints: constraints.iter().map(|&xml| xml.to_owned()).collect(),
        asked: 0,
        modify_takes: Duration::ZERO,
        calls: Vec::new(),
        facts: LocalFacts {
            in_recovery: true,
            writable: false,
            timeline: 0,
            written: Lsn(0),
            system_identifier: String::new(),
            streams: false,
            standbys: Vec::new(),
        },
    })))
}

/// The checks of the supervise on `node`, whose Postgres is `server`, where no etcd answers.
fn checks(node: &str, server: &Server, scene: Scene) -> SuperviseChecks {
    checks_with(client("http://127.0.0.1:1", "/postgres"), node, server, scene)
}

fn checks_with(etcd: Arc<Etcd>, node: &str, server: &Server, scene: Scene) -> SuperviseChecks {
    checks_by(server.options(), etcd, node, scene)
}

/// The same, where supervise reaches Postgres by `options`.
fn checks_by(
    options: PostgresOptions,
    etcd: Arc<Etcd>,
    node: &str,
    scene: Scene,
) -> SuperviseChecks {
    let postgres = Postgres::new(options);
    let manager = manager(node, scene);
    SuperviseChecks {
        node: node.to_owned(),
        manager,
        postgres: Arc::new(postgres),
        etcd,
        consoles: Vec::new(),
        latest: None,
        events: Vec::new(),
    }
}

fn terms(target: &str) -> MoveParameters {
    MoveParameters {
        spared: Vec::new(),
        pause_timeout: Duration::from_secs(1),
        pause_expiry: Duration::from_secs(25),
        target: Some(target.to_owned()),
    }
}

/// The finding of `check`, with its severity and a word that names the remedy.
fn told(findings: &[Finding], check: &str, severity: Severity, words: &str) -> bool {
    findings.iter().any(|finding| {
        (finding.check.name(), finding.severity) == (check, severity)
            && finding.to_string().says(words)
    })
}

async fn finds(checks: &SuperviseChecks, check: &str, severity: Severity, words: &str) {
    let what = format!("{check} {severity:?} {words}");
    eventually(&what, || async {
        let found = checks.findings(&terms("pg02")).await;
        if told(&found, check, severity, words) { Ok(()) } else { Err(found) }
    })
    .await;
}

#[tokio::test]
async fn the_libraries_that_sort_text_are_named_with_their_versions() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    assert_eq!(
        checks.inventory(&terms("pg02")).await.collations,
        [""; 0],
        "the locale C never changes"
    );
    let sql = connect(server.port, "postgres").await.expect("connected");
    let icu = "CREATE DATABASE shop TEMPLATE template0 ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE 'en'";
    sql.batch_execute(icu).await.expect("made");
    let named = checks.inventory(&terms("pg02")).await.collations;
    assert!(matches!(&named[..], [one] if one.starts_with("ICU 1")), "{named:?}");
    let builtin = "CREATE DATABASE own TEMPLATE template0 ENCODING 'UTF8' LOCALE_PROVIDER builtin BUILTIN_LOCALE 'C'";
    sql.batch_execute(builtin).await.expect("made");
    for change in [
        "pg_collation SET collcollate = 'en_US.utf8' WHERE collname = 'POSIX'",
        "pg_database SET datcollate = 'en_US.UTF-8' WHERE datname = 'own'",
    ] {
        sql.batch_execute(&format!("UPDATE {change}")).await.expect("changed");
    }
    assert_eq!(checks.inventory(&terms("pg02")).await.collations, named, "Postgres sorts there");
    // The test machines have no locale of glibc whose order can change, so only the catalog names one.
    for change in [
        "pg_collation SET collcollate = 'en_US.utf8' WHERE collname = 'POSIX'",
        "pg_database SET datcollate = 'en_US.UTF-8' WHERE datname = 'template1'",
    ] {
        sql.batch_execute(&format!("UPDATE {change}")).await.expect("changed");
    }
    let named = checks.inventory(&terms("pg02")).await.collations;
    assert!(matches!(&named[..], [_, one] if one.starts_with("libc 2.")), "{named:?}");
}

#[tokio::test]
async fn the_library_that_sorts_an_index_is_named_although_the_database_has_the_locale_c() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let sql = connect(server.port, "postgres").await.expect("connected");
    let create = "CREATE DATABASE shop TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'";
    sql.batch_execute(create).await.expect("made");
    let shop = connect(server.port, "shop").await.expect("connected");
    let table = "CREATE TABLE customer (name text COLLATE \"de-x-icu\")";
    shop.batch_execute(table).await.expect("made");
    assert_eq!(
        checks.inventory(&terms("pg02")).await.collations,
        [""; 0],
        "a column without an index cannot be corrupt"
    );
    shop.batch_execute("CREATE INDEX ON customer (name)").await.expect("made");
    let named = checks.inventory(&terms("pg02")).await.collations;
    assert!(matches!(&named[..], [one] if one.starts_with("ICU 1")), "{named:?}");
}

#[tokio::test]
async fn what_would_make_the_shutdown_long_is_named_with_its_remedy() {
    let settings = [
        "wal_level=logical",
        "max_prepared_transactions=5",
        "archive_mode=on",
        "archive_command=false",
    ];
    let server = start_postgres_with(directory(), &settings).await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let quiet = checks.findings(&terms("pg02")).await;
    for check in ["prepared-transactions", "archive", "logical-replication", "walsenders"] {
        assert!(!quiet.iter().any(|finding| finding.check.name() == check), "{check}: {quiet:?}");
    }
    let sql = connect(server.port, "postgres").await.expect("connected");
    let prepare = "BEGIN; CREATE TABLE t (n int, words text); PREPARE TRANSACTION 'order-17'";
    sql.batch_execute(prepare).await.expect("prepared");
    finds(&checks, "prepared-transactions", Warn, "order-17; commit them or roll them back").await;
    sql.batch_execute("COMMIT PREPARED 'order-17'").await.expect("committed");
    sql.batch_execute("SELECT pg_switch_wal()").await.expect("switched");
    finds(&checks, "archive", Refuse, "archive_command fails on 0000").await;

    let port = server.port.to_string();
    let dir = directory();
    let log = dir.path().join("log");
    let receive = |program: &str, args: &[&str]| {
        let common = ["-h", "127.0.0.1", "-p", port.as_str(), "-U", "postgres"];
        Process::start(&postgres_binary(program), &[&common, args].concat(), &log, true)
    };
    let into = dir.path().to_str().expect("UTF-8");
    let _archive = receive("pg_receivewal", &["-D", into]);
    finds(&checks, "walsenders", Warn, "\"pg_receivewal\" (PID ").await;
    let slot = ["-d", "postgres", "-S", "feed"];
    let create = [&slot[..], &["--create-slot", "-P", "test_decoding"]].concat();
    receive("pg_recvlogical", &create).finish("pg_recvlogical");
    let sink = dir.path().join("feed");
    let start = [&slot[..], &["--start", "-f", sink.to_str().expect("UTF-8")]].concat();
    let feed = receive("pg_recvlogical", &start);
    finds(&checks, "logical-replication", Warn, "the move disconnects \"pg_recvlogical\"").await;
    // A subscriber that hangs would miss changes.
    feed.signal(Signal::SIGSTOP);
    let fill = "INSERT INTO t SELECT n, repeat(md5(n::text), 40) FROM generate_series(1, 20000) n";
    sql.batch_execute(fill).await.expect("inserted");
    finds(&checks, "logical-replication", Refuse, "MB behind; wait until it has caught up").await;
}

#[tokio::test]
async fn an_archive_that_does_not_keep_up_warns_at_first_and_then_refuses() {
    let settings = ["archive_mode=on", "archive_command=sleep 600"];
    let server = start_postgres_with(directory(), &settings).await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let sql = connect(server.port, "postgres").await.expect("connected");
    let fill = async |segments: usize| {
        for _ in 0..segments {
            // A segment to which nothing was written is not switched.
            sql.batch_execute("SELECT pg_logical_emit_message(false, '', '')").await.expect("sent");
            sql.batch_execute("SELECT pg_switch_wal()").await.expect("switched");
        }
    };
    for (more, severity, words) in [
        (2, Warn, "2 WAL segments wait for the archive, and a shutdown waits for them; check that"),
        (18, Warn, "20 WAL segments wait for the archive"),
        (
            1,
            Refuse,
            "21 WAL segments wait for the archive, and a shutdown waits for them; wait until",
        ),
    ] {
        fill(more).await;
        let found = checks.findings(&terms("pg02")).await;
        assert!(told(&found, "archive", severity, words), "{words}: {found:?}");
    }
}

#[tokio::test]
async fn a_transaction_older_than_the_pause_may_last_refuses_by_pid_and_user() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let sql = connect(server.port, "postgres").await.expect("connected");
    sql.batch_execute("BEGIN; CREATE TABLE t (n int)").await.expect("begun");
    finds(&checks, "open-transactions", Refuse, "(postgres on postgres from 127.0.0.1, ").await;
    let remedy = "look them up by PID in pg_stat_activity on pg01 and end them there";
    finds(&checks, "open-transactions", Refuse, remedy).await;
    let found = checks.findings(&terms("pg02")).await;
    let secret = "whose text may hold secrets, which stay on their node";
    assert!(
        !found.iter().any(|finding| finding.to_string().contains("TABLE")),
        "{secret}: {found:?}"
    );
    sql.batch_execute("COMMIT").await.expect("committed");
    let found = checks.findings(&terms("pg02")).await;
    assert!(!found.iter().any(|finding| finding.check.name() == "open-transactions"), "{found:?}");
}

#[tokio::test]
async fn a_standby_that_would_be_promoted_slowly_refuses_where_the_primary_moves_to() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let standby = start_standby(&primary, "pg02").await;
    sql.batch_execute("ALTER SYSTEM SET synchronous_standby_names = 'pg02'").await.expect("set");
    sql.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    let on_primary = checks("pg01", &primary, scene(HEALTHY, &[]));
    let on_standby = checks("pg02", &standby, scene(HEALTHY, &[]));
    eventually("the standby is synchronous, and nothing is found", || async {
        let found = on_primary.findings(&terms("pg02")).await;
        !found.iter().any(|finding| ["target", "lag"].contains(&finding.check.name()))
    })
    .await;
    let found = on_standby.findings(&terms("pg02")).await;
    assert!(!found.iter().any(|finding| finding.check.name() == "delay"), "{found:?}");

    let there = connect(standby.port, "postgres").await.expect("connected");
    there.batch_execute("SELECT pg_wal_replay_pause()").await.expect("paused");
    let remedy = "replay is paused on pg02; run there: SELECT pg_wal_replay_resume()";
    finds(&on_standby, "delay", Refuse, remedy).await;
    let found = on_standby.findings(&terms("pg03")).await;
    assert!(told(&found, "delay", Warn, remedy), "elsewhere it is worth a word: {found:?}");
    sql.batch_execute("CREATE TABLE t (n int, words text)").await.expect("made");
    let fill = "INSERT INTO t SELECT n, repeat(md5(n::text), 40) FROM generate_series(1, 60000) n";
    sql.batch_execute(fill).await.expect("inserted");
    finds(&on_primary, "lag", Warn, "the failover waits for that before clients are held").await;
    there.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resumed");
    let delay = "ALTER SYSTEM SET recovery_min_apply_delay = '5min'";
    there.batch_execute(delay).await.expect("set");
    there.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    finds(&on_standby, "delay", Refuse, "applies WAL 300s late").await;
}

#[tokio::test]
async fn slots_are_listed_and_a_copy_counts_once_it_is_whole() {
    let primary = start_postgres_with(directory(), &["wal_level=logical"]).await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    sql.batch_execute("SELECT pg_create_physical_replication_slot('pg02')").await.expect("made");
    // The standby gets them with its copy of the data directory.
    for setting in ["wal_level = logical", "primary_slot_name = pg02", "hot_standby_feedback = on"]
    {
        sql.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await.expect("set");
    }
    let standby = start_standby(&primary, "pg02").await;
    let there = connect(standby.port, "postgres").await.expect("connected");
    let source = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", primary.port);
    let follow = format!("ALTER SYSTEM SET primary_conninfo = '{source}'");
    there.batch_execute(&follow).await.expect("set");
    there.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    let on_primary = checks("pg01", &primary, scene(HEALTHY, &[]));
    let on_standby = checks("pg02", &standby, scene(HEALTHY, &[]));
    let make =
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding', failover => true)";
    sql.batch_execute(make).await.expect("made");
    let slots = async |checks: &SuperviseChecks| -> Vec<_> {
        let all = checks.inventory(&terms("pg02")).await.slots.into_iter();
        all.filter(|it| !it.is_physical).map(|it| (it.name, it.failover, it.synced)).collect()
    };
    let cdc = |synced| ("cdc".to_owned(), Some(true), synced);
    assert_eq!((slots(&on_primary).await, slots(&on_standby).await), (vec![cdc(false)], vec![]));
    // From Postgres 19 on, the function waits until the copy is whole.
    let copy = async {
        loop {
            let _ = there.batch_execute("SELECT pg_sync_replication_slots()").await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    // A copy is whole once a consumer has moved the slot beyond what the standby reserved.
    let whole = eventually("the standby has a whole copy", || async {
        sql.batch_execute("SELECT pg_log_standby_snapshot()").await.expect("logged");
        let advance = "SELECT pg_replication_slot_advance('cdc', pg_current_wal_lsn())";
        sql.batch_execute(advance).await.expect("moved");
        slots(&on_standby).await == [cdc(true)]
    });
    tokio::select! {
        () = whole => {}
        () = copy => {}
    }
    // Nobody can come back for the temporary one.
    for arguments in ["'feed', 'test_decoding'", "'brief', 'test_decoding', true"] {
        let make = format!("SELECT pg_create_logical_replication_slot({arguments})");
        sql.batch_execute(&make).await.expect("made");
    }
    assert_eq!(slots(&on_primary).await, [cdc(false), ("feed".to_owned(), Some(false), false)]);
}

#[tokio::test]
async fn a_file_system_that_is_nearly_full_refuses_on_the_primary_and_where_it_moves_to() {
    // 256 MB in the container that tests run in, and a cluster needs some of that.
    let server = start_postgres_with(directory_in(Path::new("/dev/shm")), &[]).await;
    let words = "MB are free at /dev/shm/";
    // The terms name pg02.
    for node in ["pg01", "pg02"] {
        let checks = checks(node, &server, scene(HEALTHY, &[]));
        finds(&checks, "disk-space", Refuse, words).await;
    }
    let elsewhere = checks("pg03", &server, scene(HEALTHY, &[]));
    finds(&elsewhere, "disk-space", Warn, words).await;
}

#[tokio::test]
async fn a_full_disk_below_a_tablespace_is_found_too() {
    // As small as above, and without the rest of the cluster.
    let small = directory_in(Path::new("/dev/shm"));
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let place = small.path().display();
    let create = format!("CREATE TABLESPACE small LOCATION '{place}'");
    sql.batch_execute(&create).await.expect("made");
    let fill = "CREATE TABLE t TABLESPACE small AS SELECT generate_series(1, 100000) AS n";
    sql.batch_execute(fill).await.expect("made");
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&checks, "disk-space", Warn, &format!("MB are free at {place} on pg01")).await;
}

#[tokio::test]
async fn what_runs_out_soon_is_no_longer_healthy() {
    let settings = ["max_connections=10", "superuser_reserved_connections=3"];
    let server = start_postgres_with(directory(), &settings).await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let verdict = async || {
        let health = checks.health().await;
        health.components.into_iter().find(|one| one.name == "resources").expect("named")
    };
    assert_eq!(verdict().await.verdict, Verdict::Healthy);
    let mut clients = Vec::new();
    for _ in 0..6 {
        clients.push(connect(server.port, "postgres").await.expect("connected"));
    }
    let found = verdict().await;
    assert_eq!(found.verdict, Verdict::Degraded, "{found:?}");
    assert!(found.message.says("of 7 connections are in use on pg01"), "{found:?}");
    finds(&checks, "resources", Warn, "raise max_connections").await;
}

#[tokio::test]
async fn a_postgres_that_does_not_answer_refuses_on_the_primary_and_is_told_elsewhere() {
    let server = start_postgres().await;
    server.signal(Signal::SIGSTOP);
    for (node, severity) in [("pg01", Refuse), ("pg02", Warn)] {
        let options =
            PostgresOptions { query_timeout: Duration::from_millis(200), ..server.options() };
        let checks = checks_by(options, no_etcd(), node, scene(HEALTHY, &[]));
        let found = checks.findings(&terms("pg03")).await;
        let words = "look at the log of Postgres there";
        assert!(told(&found, "postgres", severity, words), "{node}: {found:?}");
    }
    server.signal(Signal::SIGCONT);
}

#[tokio::test]
async fn two_servers_with_the_name_of_one_standby_refuse_and_are_not_healthy() {
    let server = start_postgres().await;
    let (_real, copy) =
        tokio::join!(start_standby(&server, "pg02"), start_standby(&server, "pg02"));
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&checks, "standby-name", Refuse, "under the name pg02, from 127.0.0.1 and 127").await;
    let health = checks.health().await;
    let postgres = health.components.iter().find(|one| one.name == "postgres").expect("named");
    assert_eq!(postgres.verdict, Verdict::Degraded, "{postgres:?}");
    drop(copy);
    eventually("one server has the name", || async {
        let found = checks.findings(&terms("pg02")).await;
        !found.iter().any(|finding| finding.check.name() == "standby-name")
    })
    .await;
}

#[tokio::test]
async fn a_postgres_that_answers_by_half_refuses_where_the_primary_is_or_goes() {
    let server = start_postgres().await;
    let session = connect(server.port, "postgres").await.unwrap();
    // Every session sets these. Only a superuser may read `data_directory`.
    let plain =
        "CREATE ROLE plain LOGIN; GRANT SET ON PARAMETER lc_messages, event_triggers TO plain";
    session.simple_query(plain).await.unwrap();
    for (node, target, severity) in
        [("pg01", "pg03", Refuse), ("pg02", "pg03", Warn), ("pg02", "pg02", Refuse)]
    {
        let nobody = client("http://127.0.0.1:1", "/postgres");
        let options = PostgresOptions { user: "plain".to_owned(), ..server.options() };
        let checks = checks_by(options, nobody, node, scene(HEALTHY, &[]));
        let found = checks.findings(&terms(target)).await;
        assert!(told(&found, "postgres", severity, "data_directory"), "{node}: {found:?}");
        let refused = found.iter().any(|f| f.check.name() == "postgres" && f.severity == Refuse);
        assert_eq!(refused, severity == Refuse, "{node}: {found:?}");
    }
}
