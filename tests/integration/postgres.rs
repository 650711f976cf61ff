//! What supervise asks Postgres, against a real one.

use crate::support;

use std::time::{Duration, Instant};

use agent::local::Local;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_postgres::observer::{LocalPostgres, Postgres, PostgresOptions};
use pgcm_system::{error::chain, user::Identity};
use pgcm_testing::{goal, hang_limit};
use support::{
    eventually,
    postgres::{Postgres as Server, connect, reconfigure, start_postgres, start_standby, value},
};
use tokio::time::sleep;
use tokio_postgres::Client;

/// The SQL of the resource agent, which is a program and no library.
#[expect(dead_code, reason = "only the state of standbys is tested here")]
#[path = "../../resource-agents/pgsql/src/postgres"]
mod agent {
    pub(crate) mod local;
    pub(crate) mod row;
}

fn postgres(server: &Server) -> Postgres {
    Postgres::new(server.options())
}

#[tokio::test]
async fn a_primary_states_timeline_identity_and_that_it_takes_writes() {
    let server = start_postgres().await;
    let client = connect(server.port, "postgres").await.expect("connected");
    let facts = postgres(&server).facts().await.expect("facts");
    assert!(!facts.in_recovery && facts.writable && facts.standbys.is_empty(), "{facts:?}");
    assert_eq!(facts.timeline, 1);
    let identity = value(&client, "SELECT system_identifier FROM pg_control_system()").await;
    assert_eq!(facts.system_identifier, identity);
}

#[tokio::test]
async fn the_crash_of_a_backend_counts_as_a_start_and_a_new_time_zone_does_not() {
    let server = start_postgres().await;
    let started_at = async || postgres(&server).facts().await.ok()?.started_at;
    let first = started_at().await.expect("a start");
    let client = connect(server.port, "postgres").await.expect("connected");
    reconfigure(&client, &["timezone = 'Asia/Tokyo'"]).await;
    assert_eq!(started_at().await.as_ref(), Some(&first));
    let backend = value(&client, "SELECT pg_backend_pid()").await.parse().expect("a process");
    kill(Pid::from_raw(backend), Signal::SIGKILL).expect("killed");
    eventually("a new start", || async { started_at().await.is_some_and(|it| it != first) }).await;
}

#[tokio::test]
async fn a_primary_states_for_how_long_a_standby_is_connected() {
    let server = start_postgres().await;
    let begun = Instant::now();
    let _standby = start_standby(&server, "pg02").await;
    let socket = server.socket_dir().join(format!(".s.PGSQL.{}", server.port));
    let user = Identity { name: "postgres".to_owned(), ..Identity::current().expect("a user") };
    let local = Local::connect(&socket, &user, hang_limit()).await.expect("connected");
    eventually("the standby has been connected for two seconds", || async {
        let rows = local.state().await.expect("its state").rows;
        let age = Duration::from_secs(2)..begun.elapsed() + Duration::from_secs(2);
        matches!(&rows[..], [row] if row.streaming && age.contains(&row.connected))
    })
    .await;
}

#[tokio::test]
async fn a_primary_states_how_late_a_standby_replays() {
    let server = start_postgres().await;
    let standby = start_standby(&server, "pg02").await;
    let begun = Instant::now();
    let there = connect(standby.port, "postgres").await.expect("connected");
    reconfigure(&there, &["recovery_min_apply_delay = '1h'"]).await;
    let client = connect(server.port, "postgres").await.expect("connected");
    client.batch_execute("CREATE TABLE t (n int)").await.expect("made");
    let socket = server.socket_dir().join(format!(".s.PGSQL.{}", server.port));
    let user = Identity { name: "postgres".to_owned(), ..Identity::current().expect("a user") };
    let local = Local::connect(&socket, &user, hang_limit()).await.expect("connected");
    eventually("the standby is two seconds late", || async {
        client.batch_execute("INSERT INTO t VALUES (1)").await.expect("inserted");
        let rows = local.state().await.expect("its state").rows;
        let late = Duration::from_secs(2)..begun.elapsed() + Duration::from_secs(2);
        matches!(&rows[..], [row] if late.contains(&row.replays_late))
    })
    .await;
}

/// Since Postgres 17. Such a trigger also runs on a standby, where a write fails.
#[tokio::test]
async fn a_login_trigger_that_writes_keeps_supervise_from_no_standby() {
    let server = start_postgres().await;
    let standby = start_standby(&server, "pg02").await;
    let client = connect(server.port, "postgres").await.expect("connected");
    let trigger = "CREATE TABLE logins (at timestamptz);
        CREATE FUNCTION note_login() RETURNS event_trigger LANGUAGE plpgsql AS
            $$ BEGIN INSERT INTO public.logins VALUES (now()); END $$;
        CREATE EVENT TRIGGER note_login ON login EXECUTE FUNCTION note_login()";
    client.batch_execute(trigger).await.expect("made");
    let port = standby.port;
    eventually("nobody else can log in there", || async move {
        connect(port, "postgres").await.is_err()
    })
    .await;
    let facts = postgres(&standby).facts().await.expect("facts");
    assert!(facts.in_recovery, "{facts:?}");
}

#[tokio::test]
async fn an_open_transaction_is_found_with_its_pid() {
    let server = start_postgres().await;
    let client = connect(server.port, "postgres").await.expect("connected");
    let pid = value(&client, "SELECT pg_backend_pid()").await;
    client.batch_execute("BEGIN; CREATE TABLE t (\n  n int)").await.expect("begun");
    let asked = postgres(&server);
    let mut open = asked.sessions().await.expect("a list");
    open.retain(|it| it.transaction().is_some());
    let [open] = &open[..] else { panic!("{open:?}") };
    assert_eq!((open.pid.to_string(), open.state.as_str()), (pid, "idle in transaction"));
}

#[tokio::test]
async fn nothing_burdens_an_idle_primary_and_a_checkpoint_ends() {
    let server = start_postgres().await;
    let asked = postgres(&server);
    let burdens = asked.burdens().await.expect("burdens");
    assert_eq!(burdens.prepared_transactions, [] as [String; 0]);
    assert_eq!((burdens.unarchived_segments, burdens.archive_failing), (None, None));
    assert_eq!(asked.walsenders().await.expect("a list"), []);
    assert_eq!(asked.delays().await.expect("delays"), Default::default());
    let took = asked.checkpoint(hang_limit()).await.expect("done");
    goal("the checkpoint of an idle primary ends", took, Duration::from_secs(5));
    let error = asked.checkpoint(Duration::ZERO).await.expect_err("no time at all");
    // Either the session or the checkpoint is late.
    let words = chain(&error).to_string();
    assert!(words.ends_with("within 0ns"), "{words}");
}

#[tokio::test]
async fn a_connection_that_was_cut_is_not_used_again() {
    let server = start_postgres().await;
    let client = connect(server.port, "postgres").await.expect("connected");
    let asked = postgres(&server);
    asked.facts().await.expect("facts");
    let others = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                  WHERE application_name = 'pgcm supervise'";
    assert_eq!(value(&client, others).await, "1");
    let asked = &asked;
    eventually("it connects again", || async move { asked.facts().await }).await;
}

#[tokio::test]
async fn a_second_connection_stays_open_only_while_a_promotion_is_expected() {
    let server = start_postgres().await;
    let client = connect(server.port, "postgres").await.expect("connected");
    let sessions = async || {
        let sql = "SELECT array_agg(pid ORDER BY pid) FROM pg_stat_activity WHERE application_name = 'pgcm supervise'";
        Vec::from_iter(value(&client, sql).await.split(',').map(str::to_owned))
    };
    let asked = postgres(&server);
    asked.expect_promotion(Duration::from_secs(3_600)).await;
    let before = sessions().await;
    tokio::try_join!(asked.facts(), asked.commits()).expect("answers");
    assert_eq!((before.len(), &sessions().await), (2, &before));
    asked.expect_promotion(Duration::ZERO).await;
    eventually("one is left", async || sessions().await.len() == 1).await;
}

#[tokio::test]
async fn a_promotion_that_sleeps_after_a_reload_is_woken() {
    const SLEEPS: &str = "RecoveryRetrieveRetryInterval";
    let primary = start_postgres().await;
    let standby = start_standby(&primary, "pg02").await;
    let (asked, client) = (postgres(&standby), connect(standby.port, "postgres").await.unwrap());
    reconfigure(&client, &["wal_retrieve_retry_interval = '1h'"]).await;
    let data = asked.data_directory().await.unwrap().unwrap();
    let of = async |name: &str, column: &str| {
        let sql = format!(
            "SELECT concat({column}) FROM pg_stat_activity WHERE '{name}' IN (backend_type, application_name)"
        );
        value(&client, &sql).await
    };
    let signal = async |name, signal| {
        kill(Pid::from_raw(of(name, "pid").await.parse().unwrap()), signal).unwrap();
    };
    let waits_for = async |event: &str| {
        eventually(event, async || of("startup", "wait_event").await == event).await;
    };
    drop(primary);
    waits_for(SLEEPS).await;
    // The test sends the postmaster's signals, so that no walreceiver can start between the reload and the promotion.
    standby.signal(Signal::SIGSTOP);
    signal("startup", Signal::SIGHUP).await;
    waits_for("RecoveryWalStream").await;
    std::fs::write(data.join("promote"), "").unwrap();
    signal("startup", Signal::SIGUSR2).await;
    waits_for(SLEEPS).await;
    standby.signal(Signal::SIGCONT);
    assert!(asked.in_recovery().await.unwrap());
    let awake = tokio::spawn(async move { asked.keep_recovery_awake().await });
    // Waiting for something not to happen: it has seen no reload yet.
    tokio::time::sleep(Duration::from_secs(1)).await;
    waits_for(SLEEPS).await;
    signal("pgcm supervise", Signal::SIGHUP).await;
    eventually("it is promoted", async || {
        value(&client, "SELECT pg_is_in_recovery()").await == "f"
    })
    .await;
    awake.abort();
}

#[tokio::test]
async fn a_standby_is_woken_to_connect_again_unless_that_would_load_an_edit() {
    let primary = start_postgres().await;
    let standby = start_standby(&primary, "pg02").await;
    let (asked, client) = (postgres(&standby), connect(standby.port, "postgres").await.unwrap());
    reconfigure(&client, &["wal_retrieve_retry_interval = '1h'", "primary_slot_name = later"])
        .await;
    let sleeps = async || {
        let sql = "SELECT concat(wait_event) FROM pg_stat_activity WHERE backend_type = 'startup'";
        value(&client, sql).await == "RecoveryRetrieveRetryInterval"
    };
    // The end of a walreceiver can wake it once more.
    eventually("it stays asleep", async || {
        let before = sleeps().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        before && sleeps().await
    })
    .await;
    let slot = "SELECT pg_create_physical_replication_slot('later')";
    connect(primary.port, "postgres").await.unwrap().batch_execute(slot).await.unwrap();
    let data = asked.data_directory().await.unwrap().unwrap();
    let (hba, settings) = (data.join("pg_hba.conf"), data.join("postgresql.auto.conf"));
    let edited_at = |file, time| std::fs::File::open(file).unwrap().set_modified(time).unwrap();
    let is_left_alone = async || {
        asked.retry_upstream().await.unwrap();
        // Waiting for something not to happen.
        tokio::time::sleep(Duration::from_secs(1)).await;
        sleeps().await && value(&client, "SHOW primary_slot_name").await == "later"
    };
    edited_at(&hba, hba.metadata().unwrap().modified().unwrap() + Duration::from_secs(3600));
    assert!(is_left_alone().await);
    edited_at(&hba, std::time::UNIX_EPOCH);
    let whole = std::fs::read(&settings).unwrap();
    std::fs::write(&settings, "").unwrap();
    assert!(is_left_alone().await, "Patroni empties a file before it writes it");
    std::fs::write(&settings, whole).unwrap();
    edited_at(&settings, std::time::UNIX_EPOCH);
    asked.retry_upstream().await.unwrap();
    eventually("it streams", async || asked.lost_upstream().await.unwrap().is_none()).await;
}

#[tokio::test]
async fn the_control_file_shows_when_the_shutdown_checkpoint_is_written() {
    let server = start_postgres().await;
    let asked = postgres(&server);
    let data = asked.data_directory().await.expect("an answer").expect("a local server");
    let read = || pgcm_postgres::control_file::ControlFile::read(&data).expect("readable");
    let facts = asked.facts().await.expect("facts");
    assert_eq!(read().system_identifier.to_string(), facts.system_identifier);
    assert!(read().lacks_shutdown_checkpoint());
    server.signal(Signal::SIGINT);
    eventually("it is written", async || !read().lacks_shutdown_checkpoint()).await;
}

#[tokio::test]
async fn a_postgres_that_is_away_is_named_by_its_socket() {
    let dir = tempfile::tempdir().expect("a directory");
    let asked = Postgres::new(PostgresOptions {
        socket_dir: dir.path().to_owned(),
        remote: None,
        address: None,
        port: 5432,
        user: "postgres".to_owned(),
        database: "postgres".to_owned(),
        query_timeout: hang_limit(),
    });
    let error = asked.facts().await.expect_err("nobody listens");
    assert!(chain(&error).to_string().contains("/.s.PGSQL.5432"), "{}", chain(&error));
}

/// From now on, the commits of these `sessions` wait for a standby that never comes.
async fn await_nobody(admin: &Client, sessions: [&Client; 2]) {
    reconfigure(admin, &["synchronous_standby_names = 'nobody'"]).await;
    for session in sessions {
        let names = async || value(session, "SHOW synchronous_standby_names").await == "nobody";
        eventually("the session has the names", names).await;
    }
    // Commits wait only once the checkpointer has read the setting too.
    admin.batch_execute("CHECKPOINT").await.expect("a checkpoint");
}

/// Returns when `count` commits wait, of statements that are older than `age`.
async fn commits_wait(admin: &Client, count: &str, age: &str) {
    let sql = format!(
        "SELECT count(*) FROM pg_stat_activity
          WHERE wait_event = 'SyncRep' AND clock_timestamp() - query_start > '{age}'"
    );
    eventually("commits wait", async || value(admin, &sql).await == count).await;
}

/// A session that ends drops its temporary tables, and shows as idle while that commit waits. One that has just begun a
/// commit can look the same for a moment.
#[tokio::test]
async fn only_a_statement_that_has_waited_for_long_is_a_stalled_commit() {
    let server = start_postgres().await;
    let session = async || connect(server.port, "postgres").await.expect("connected");
    let (admin, idle, writer) = (session().await, session().await, session().await);
    idle.batch_execute("CREATE TEMPORARY TABLE scratch ()").await.expect("created");
    await_nobody(&admin, [&idle, &writer]).await;
    let asked = postgres(&server);
    let stalled = async || asked.commits().await.expect("an answer").stalled;

    drop(idle);
    commits_wait(&admin, "1", "2 s").await;
    assert_eq!(stalled().await, 0);

    tokio::spawn(async move { writer.batch_execute("CREATE TABLE kept ()").await });
    commits_wait(&admin, "2", "2 s").await;
    assert_eq!(stalled().await, 1);
}

#[tokio::test]
async fn a_commit_that_goes_on_waiting_is_told_from_a_loop_of_commits_that_end() {
    let server = start_postgres().await;
    let session = async || connect(server.port, "postgres").await.expect("connected");
    let (admin, looper, writer) = (session().await, session().await, session().await);
    admin.batch_execute("CREATE TABLE kept ()").await.expect("created");
    await_nobody(&admin, [&looper, &writer]).await;
    let asked = postgres(&server);
    assert!(!asked.has_stalled_commit(hang_limit()).await.expect("an answer"));

    // A cancel request ends only the wait, so the loop goes on to its next commit, as if a standby had answered.
    let release = format!(
        "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND pid = {}",
        value(&looper, "SELECT pg_backend_pid()").await
    );
    let answers = async || {
        loop {
            sleep(Duration::from_millis(100)).await;
            value(&admin, &release).await;
        }
    };
    let is_stalled = async |patience| {
        tokio::select! {
            found = asked.has_stalled_commit(patience) => found.expect("an answer"),
            never = answers() => never,
        }
    };
    let endless = "DO $$ BEGIN LOOP INSERT INTO kept DEFAULT VALUES; COMMIT; END LOOP; END $$";
    tokio::spawn(async move {
        // A cancel request that comes just after the wait ends the statement.
        while looper.batch_execute(endless).await.is_err() && !looper.is_closed() {}
    });
    commits_wait(&admin, "1", "0").await;
    assert!(!is_stalled(hang_limit()).await);

    tokio::spawn(async move { writer.batch_execute("CREATE TABLE other ()").await });
    commits_wait(&admin, "2", "0").await;
    assert!(is_stalled(Duration::from_secs(1)).await);
}
