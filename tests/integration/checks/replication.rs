//! Slots, the names of standbys, commits that wait for no standby, and one that the old primary could not follow.

use std::fs;

use super::*;
use crate::support::postgres::value;

#[tokio::test]
async fn commits_that_wait_for_no_standby_are_named_and_prevent_nothing() {
    let server = start_postgres().await;
    let first = checks("pg01", &server, scene(HEALTHY, &[]));
    let sql = connect(server.port, "postgres").await.expect("connected");
    let run = async |statements: &[&str]| {
        for statement in statements {
            sql.batch_execute(statement).await.expect(statement);
        }
    };
    run(&[
        // There is no standby that this test could wait for.
        "SET synchronous_commit = local",
        "CREATE ROLE batch",
        "ALTER ROLE batch SET synchronous_commit = false",
        "ALTER DATABASE template1 SET synchronous_commit = local",
        // This is the role of supervise, and not the server's own value.
        "ALTER ROLE postgres SET synchronous_commit = off",
    ])
    .await;
    let found = first.findings(&terms("pg02")).await;
    let is_asynchronous = !has(&found, "synchronous-commit");
    assert!(is_asynchronous, "no commit is meant to wait: {found:?}");

    run(&["ALTER SYSTEM SET synchronous_standby_names = 'pg02'", "SELECT pg_reload_conf()"]).await;
    let words = "off or local for database template1, role batch, role postgres, so";
    finds(&first, "synchronous-commit", Warn, words).await;

    run(&[
        "ALTER ROLE postgres RESET synchronous_commit",
        "ALTER SYSTEM SET synchronous_commit = off",
        "SELECT pg_reload_conf()",
    ])
    .await;
    let words = "synchronous_commit is off on pg01";
    // The first one keeps its session, and with it the setting of its role.
    let second = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&second, "synchronous-commit", Warn, words).await;
}

/// The old primary asks the new one whether it has all WAL. Without an answer the move is reversed.
#[tokio::test]
async fn a_target_that_the_old_primary_could_not_follow_refuses() {
    let primary = start_postgres().await;
    let standby = start_standby(&primary, "pg02").await;
    // pg02 and pg03 are the same server here.
    let seen = include_str!("../../data/crm_mon/healthy/pgcm-trixie.xml");
    let seen = seen.replace("172.19.0.13", "127.0.0.2");
    let checks = checks("pg01", &primary, scene(&seen, &[]));
    // The resource agent writes this.
    let primary_conninfo =
        format!("host=127.0.0.1 port={} user=postgres application_name=pg01", standby.port);
    let file = primary.socket_dir().join("data/pgcm.conf");
    fs::write(file, format!("primary_conninfo = '{primary_conninfo}'\n")).expect("written");
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    eventually("pg02 streams", || async { value(&sql, streams).await == "1" }).await;
    finds_no(&checks, "replication-login").await;

    let hba = standby.socket_dir().join("data/pg_hba.conf");
    let old = fs::read_to_string(&hba).expect("made by initdb");
    fs::write(hba, format!("host replication all all reject\n{old}")).expect("written");
    let there = connect(standby.port, "postgres").await.expect("connected");
    there.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    let words = "pg_hba.conf rejects replication connection";
    finds(&checks, "replication-login", Refuse, words).await;
    let words = "pg01 cannot log in to pg03 for replication, so it could not follow pg03";
    finds(&checks, "replication-login", Warn, words).await;
}

/// With Patroni, pgcm does not know the password for replication.
#[tokio::test]
async fn a_missing_line_for_replication_is_found_without_a_password() {
    let primary = start_postgres().await;
    let _standby = start_standby(&primary, "pg02").await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    eventually("pg02 streams", || async { value(&sql, streams).await == "1" }).await;
    // All nodes have the same port, so the primary stands for pg02 too.
    let postgres = Postgres::new(primary.options());
    let hba = primary.socket_dir().join("data/pg_hba.conf");
    for (line, is_refused) in [
        ("host replication other all trust", true),
        ("host replication postgres all scram-sha-256", false),
        ("host replication all all reject", true),
        ("hostnossl replication all all trust", false),
    ] {
        let text = format!("local all all trust\nhost all all all trust\n{line}\n");
        fs::write(&hba, text).expect("written");
        sql.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
        eventually(line, || async {
            let error = postgres.unlisted_by("pg02", [127, 0, 0, 2].into()).await;
            error.is_some() == is_refused
        })
        .await;
    }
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
    reconfigure(&there, &[&format!("primary_conninfo = '{source}'")]).await;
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
async fn two_servers_with_the_name_of_one_standby_refuse_and_are_not_healthy() {
    let server = start_postgres().await;
    let (_real, copy) =
        tokio::join!(start_standby(&server, "pg02"), start_standby(&server, "pg02"));
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&checks, "standby-name", Refuse, "under the name pg02, from 127.0.0.1 and 127").await;
    let postgres = component(&checks, "postgres").await.expect("named");
    assert_eq!(postgres.verdict, Verdict::Degraded, "{postgres:?}");
    drop(copy);
    eventually("one server has the name", || async {
        let found = checks.findings(&terms("pg02")).await;
        !has(&found, "standby-name")
    })
    .await;
}
