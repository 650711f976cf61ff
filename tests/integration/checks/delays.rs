//! What would make clients wait long: the shutdown, the archive, old transactions and the promotion.

use super::*;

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
        assert!(!has(&quiet, check), "{check}: {quiet:?}");
    }
    let sql = connect(server.port, "postgres").await.expect("connected");
    let prepare = "BEGIN; CREATE TABLE t (n int, words text); PREPARE TRANSACTION 'order-17'";
    sql.batch_execute(prepare).await.expect("prepared");
    finds(&checks, "prepared-transactions", Warn, "order-17; commit them or roll them back").await;
    sql.batch_execute("COMMIT PREPARED 'order-17'").await.expect("committed");
    sql.batch_execute("SELECT pg_switch_wal()").await.expect("switched");
    finds(&checks, "archive", Refuse, "archive_command fails on 0000").await;

    let dir = directory();
    let log = dir.path().join("log");
    let receive = |args: &[&str]| start_client("pg_recvlogical", server.port, args, &log);
    let _archive = start_receivewal(server.port, dir.path());
    finds(&checks, "walsenders", Warn, "\"pg_receivewal\" (PID ").await;
    let slot = ["-d", "postgres", "-S", "feed"];
    let create = [&slot[..], &["--create-slot", "-P", "test_decoding"]].concat();
    receive(&create).finish("pg_recvlogical");
    let sink = dir.path().join("feed");
    let start = [&slot[..], &["--start", "-f", sink.to_str().expect("UTF-8")]].concat();
    let feed = receive(&start);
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
    finds_no(&checks, "open-transactions").await;
}

#[tokio::test]
async fn a_standby_that_would_be_promoted_slowly_refuses_where_the_primary_moves_to() {
    let primary = start_postgres().await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let standby = start_standby(&primary, "pg02").await;
    reconfigure(&sql, &["synchronous_standby_names = 'pg02'"]).await;
    let on_primary = checks("pg01", &primary, scene(HEALTHY, &[]));
    let on_standby = checks("pg02", &standby, scene(HEALTHY, &[]));
    eventually("the standby is synchronous, and nothing is found", || async {
        let found = on_primary.findings(&terms("pg02")).await;
        !found.iter().any(|finding| ["target", "lag"].contains(&finding.check.name()))
    })
    .await;
    finds_no(&on_standby, "delay").await;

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
    reconfigure(&there, &["recovery_min_apply_delay = '5min'"]).await;
    finds(&on_standby, "delay", Refuse, "applies WAL 300s late").await;
}
