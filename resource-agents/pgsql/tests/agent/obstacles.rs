//! What would delay a promotion, or make it useless: the agent ends it, or refuses.

use std::{fs, time::Duration};

use pgcm_testing::{blocking::eventually, equal, goal};

use crate::{
    cluster::{Cluster, chmod, text, version},
    follows,
    process::Process,
};

/// The goal for a promotion that waits for nothing.
const AT_ONCE: Duration = Duration::from_secs(5);

/// A session on `node` that runs `query` and then sleeps.
fn session(cluster: &Cluster, node: &str, database: &str, name: &str, query: &str) -> Process {
    let query = format!("{query}; set application_name = {name}; select pg_sleep(86400)");
    let mut psql = cluster.psql(node, &query);
    psql.args(["-d", database]).stdout(std::process::Stdio::null());
    let session = Process::start(&mut psql);
    eventually(&format!("{name} sleeps"), || {
        let sleeps = format!(
            "select count(*) from pg_stat_activity \
                 where application_name = '{name}' and (wait_event = 'PgSleep' or state = 'disabled')"
        );
        equal(cluster.answer(node, &sleeps), "1")
    });
    session
}

fn replay_waits(cluster: &Cluster, node: &str) -> bool {
    let waits = "select count(*) from pg_stat_activity where backend_type = 'startup' \
                 and (wait_event_type = 'Lock' or wait_event in ('BufferPin', 'BufferCleanup') \
                 or wait_event like 'RecoveryConflict%')";
    cluster.sql(node, waits) == "1"
}

#[test]
fn a_promotion_ends_the_sessions_that_replay_waits_for_and_no_others() {
    let cluster = Cluster::pair();
    cluster.alter_system("pg02", "max_standby_streaming_delay = -1");
    cluster.sql("pg01", "create database elsewhere");
    for table in ["altered", "pinned", "cleaned", "other"] {
        cluster.sql("pg01", &format!("create table {table} as select generate_series(1, 99) as n"));
    }
    // A vacuum removes these rows without regard to snapshots, because their transaction was rolled back.
    cluster.sql("pg01", "begin; insert into pinned select 100; rollback");
    cluster.gets_table("pg02", "other");
    let begin = |database, name, query| session(&cluster, "pg02", database, name, query);
    let mut locks = begin("postgres", "locks", "begin; select count(*) from altered");
    let untracked = "dbname=postgres options='-c track_activities=off'";
    let mut hides = begin(untracked, "hides", "begin; select count(*) from altered");
    let cursor = "begin; declare c cursor for select * from pinned; fetch 1 from c";
    let mut pins = begin("postgres", "pins", cursor);
    let snapshot = "begin isolation level repeatable read; select count(*) from other";
    let mut sees = begin("postgres", "sees", snapshot);
    let mut innocent = begin("elsewhere", "innocent", "begin isolation level repeatable read");

    cluster.sql("pg01", "alter table altered add column note text");
    cluster.sql("pg01", "vacuum pinned");
    cluster.sql("pg01", "delete from cleaned");
    cluster.sql("pg01", "vacuum cleaned");
    eventually("the replay waits", || replay_waits(&cluster, "pg02"));
    cluster.act("pg01", "demote").with(0);
    let promoted = cluster.act("pg02", "promote").with(0);
    promoted.never_logged("agent.promote.unfinished");
    goal("promote while sessions hold up the replay", promoted.took, AT_ONCE);
    assert_eq!(cluster.sql("pg02", "select count(*) from cleaned"), "0");
    let ended =
        [("locks", &mut locks), ("hides", &mut hides), ("pins", &mut pins), ("sees", &mut sees)];
    for (name, session) in ended {
        let named = |line: &str| line.contains("agent.promote.unblock") && line.contains(name);
        assert!(promoted.stderr.lines().any(named), "{name}: {}", promoted.stderr);
        eventually(&format!("{name} has ended"), || !session.runs());
    }
    assert!(innocent.runs(), "{}", promoted.stderr);
}

#[test]
fn a_promotion_ends_short_queries_only_after_it_has_waited_half_a_second_for_them() {
    let cluster = Cluster::pair();
    cluster.alter_system("pg02", "max_standby_streaming_delay = -1");
    cluster.sql("pg01", "create table shelf ()");
    cluster.gets_table("pg02", "shelf");
    // Between two queries of a single reader, the replay could run to its end.
    let mut readers = [0.1, 0.13].map(|seconds| {
        let reads = format!(
            "do $$ begin loop perform from shelf; perform pg_sleep({seconds}); commit; end loop; end $$"
        );
        Process::start(&mut cluster.psql("pg02", &reads))
    });
    eventually("the readers run", || {
        let sleeps = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
        equal(cluster.answer("pg02", sleeps), "2")
    });
    // The replay waits for one query at each of these locks, so it would take minutes.
    let locks = "do $$ begin for n in 1..5000 loop
                     set local synchronous_commit = off; lock shelf; commit;
                 end loop; end $$";
    cluster.sql("pg01", locks);
    eventually("the replay waits", || replay_waits(&cluster, "pg02"));
    cluster.act("pg01", "demote").with(0);
    let promoted = cluster.act("pg02", "promote").with(0);
    promoted.never_logged("agent.promote.unfinished");
    goal("promote while short queries hold up the replay", promoted.took, AT_ONCE);
    eventually("a reader has ended", || !readers.iter_mut().all(Process::runs));
    let ended = promoted.stderr.lines().find(|line| line.contains("agent.promote.unblock"));
    let ended = ended.expect("the reader is named");
    let number = |key| ended.split(", ").find_map(|it| it.strip_prefix(key)?.parse::<u64>().ok());
    let (age, waited) = (number("age_ms: ").expect(ended), number("waited_ms: ").expect(ended));
    assert!(age.max(waited) >= 500, "{ended}");
}

/// Makes `node` ask an archive that has nothing and needs 1.5 s to say so. Returns how often it was asked.
fn slow_archive<'a>(cluster: &'a Cluster, node: &str) -> impl Fn() -> usize + use<'a> {
    let (script, calls) = (cluster.path("restore"), cluster.path("restore-calls"));
    fs::write(&calls, "").expect("written");
    chmod(&calls, 0o666);
    let body = format!("#!/bin/sh\necho \"$1\" >> {}\nsleep 1.5\nexit 1\n", text(&calls));
    fs::write(&script, body).expect("written");
    chmod(&script, 0o755);
    cluster.configure(node, &format!("restore_command = '{} %f'", text(&script)));
    move || fs::read_to_string(&calls).expect("there").lines().count()
}

#[test]
fn a_standby_that_streamed_asks_no_archive_once_its_primary_is_gone() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    let calls = slow_archive(&cluster, "pg02");
    cluster.act("pg02", "start").with(0);
    // The primary is idle, so this standby receives nothing that it does not have.
    cluster.follows_in_sync("pg01", "pg02");
    let command = cluster.sql("pg02", "show restore_command");
    if version() < 14 {
        // There a running server does not apply a changed command.
        assert!(command.ends_with("restore %f"), "{command}");
        return;
    }
    assert_eq!(command, "");
    cluster.crash("pg01");
    eventually("pg02 has lost its primary", || {
        equal(cluster.answer("pg02", "select count(*) from pg_stat_wal_receiver"), "0")
    });
    cluster.act("pg02", "monitor").with(0);
    let promoted = cluster.act("pg02", "promote").with(0);
    goal("promote with a slow restore_command", promoted.took, AT_ONCE);
    assert_eq!(calls(), 0);
}

#[test]
fn a_standby_whose_wal_the_primary_has_removed_asks_the_archive() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("replication_slots", "false".to_owned());
    cluster.halt("pg02");
    let calls = slow_archive(&cluster, "pg02");
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
    let before = calls();
    cluster.disconnect_standbys("pg01");
    cluster.alter_system("pg01", "wal_keep_size = 0");
    for _ in 0..3 {
        cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
        cluster.sql("pg01", "checkpoint");
    }
    cluster.accept_replication("pg01");
    eventually("the archive is asked", || {
        cluster.act("pg02", "monitor").with(0);
        calls() > before
    });
}

#[test]
fn a_server_that_nobody_can_reach_is_never_promoted() {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    cluster.act("pg03", "stop").with(0);
    // Debian's default.
    let default = [("OCF_RESKEY_start_opt", "-c listen_addresses=localhost")];
    let words = "does not listen at 127.0.0.4:";
    let validated = [default[0], ("OCF_CHECK_LEVEL", "10")];
    cluster.act_with("pg03", "validate-all", &validated).with(2).reason_says(words);
    let refused = cluster.act_with("pg03", "start", &default).with(2);
    refused.reason_says(words);
    refused.reason_has("listen_addresses = '*'");

    // A network interface went away, for example.
    cluster.set_attribute("pg02", "Postgresql-address", "127.0.0.99");
    cluster.crash("pg01");
    cluster.act("pg02", "promote").with(1).reason_has("127.0.0.99");
    assert_eq!(cluster.sql("pg02", "select pg_is_in_recovery()"), "t");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
}
