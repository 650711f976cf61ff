//! After a planned failover, the first commits of the new primary have a second copy, and that copy can take over.

use std::{fs, process::Stdio, thread::sleep, time::Duration};

use nix::sys::signal::{Signal, kill};
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    cluster::{Cluster, address, text},
    follows,
    window::{Missed, until_in_time},
};

/// A primary with two standbys, whose monitors have prepared the next failover.
fn three(mode: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.parameters.insert("rep_mode", mode.to_owned());
    cluster.start_pair();
    cluster.add("pg03");
    let expected =
        [("pg02", "synchronous_standby_names", "\"pg03\""), ("pg03", "primary_conninfo", ",")];
    let prepare = || {
        cluster.act("pg01", "monitor").with(8);
        for node in ["pg02", "pg03"] {
            cluster.act(node, "monitor").with(0);
        }
        let shown = |(node, name, part)| cluster.sql(node, &format!("show {name}")).contains(part);
        expected.into_iter().all(shown)
    };
    eventually("both standbys know what they will do", prepare);
    for node in ["pg02", "pg03"] {
        follows(&cluster, "pg01", node);
    }
    // pg03 has connected again with its second address. pg02 does not count on a standby that is away.
    eventually("both standbys still know it", prepare);
    eventually("pg02 has used its settings for a second", || {
        equal(
            cluster.answer("pg02", "select pg_conf_load_time() < now() - interval '1 second'"),
            "t",
        )
    });
    cluster
}

/// Demotes pg01, and waits until pg03 has all WAL from pg02.
fn demote(cluster: &Cluster) {
    cluster.demote_and_hide("pg01");
    cluster.streams("pg02", "pg03");
    eventually("pg03 has all WAL", || {
        let has_all = "select flush_lsn = pg_last_wal_receive_lsn() from pg_stat_replication
                       where application_name = 'pg03'";
        equal(cluster.answer("pg02", has_all), "t")
    });
}

#[test]
fn the_first_commit_of_a_new_primary_survives_its_death() {
    for mode in ["sync", "quorum"] {
        let cluster = three(mode);
        demote(&cluster);
        let promoted = cluster.act("pg02", "promote").with(0);
        // No monitor has run since.
        cluster.sql("pg02", "create table first_commit as select 1 as n");
        cluster.crash("pg02");
        // It counts because pg03 follows that timeline.
        let data = cluster.attribute("pg03", "Postgresql-data-status");
        assert_eq!(data.as_deref(), Some("STREAMING|SYNC@3"), "{}", promoted.stderr);

        cluster.leaves("pg02", "down");
        cluster.scores("pg03", "100");
        cluster.act("pg03", "promote").with(0);
        assert_eq!(cluster.sql("pg03", "select n from first_commit"), "1");
    }
}

#[test]
fn after_a_move_by_hand_a_new_primary_that_dies_at_once_yields_to_its_second_copy() {
    let cluster = three("quorum");
    cluster.move_by_hand("pg02");
    demote(&cluster);
    cluster.act("pg02", "promote").with(0);
    cluster.crash("pg02");
    cluster.act("pg02", "demote").with(0);
    assert_eq!(cluster.value("pg02", "master-Postgresql"), "-INFINITY");
    cluster.act("pg03", "promote").with(0);
}

#[test]
fn an_old_primary_that_nobody_waits_for_starts_after_the_promotion() {
    let cluster = three("sync");
    cluster.move_to("pg02");
    cluster.act("pg01", "demote").with(0);
    assert_eq!(cluster.pid("pg01"), None);
    cluster.streams("pg02", "pg03");
    cluster.act("pg02", "promote").with(0);
    cluster.sql("pg02", "create table first_commit as select 1 as n");
    cluster.act("pg01", "monitor").with(0);
    cluster.act("pg02", "monitor").with(8);
    cluster.gets_table("pg01", "first_commit");
}

/// Pacemaker does that if the move is withdrawn at this moment.
#[test]
fn an_old_primary_that_has_not_started_yet_can_be_promoted_again() {
    let cluster = three("sync");
    cluster.sql("pg01", "create table before as select 1 as n");
    cluster.move_to("pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", "select n from before where not pg_is_in_recovery()"), "1");
}

/// Without help Postgres ends with `PANIC: invalid magic number 0000 in WAL segment`.
#[test]
fn a_standby_is_promoted_though_the_last_primary_died_while_it_sent_its_first_segment() {
    let cluster = three("sync");
    cluster.sql("pg01", "create table before as select generate_series(1, 10000) as n");
    demote(&cluster);
    let receiver = cluster.select_pid("pg03", "select pid from pg_stat_wal_receiver");
    let sender = "select pid from pg_stat_replication where application_name = 'pg03'";
    let sender = cluster.select_pid("pg02", sender);
    kill(receiver, Signal::SIGSTOP).expect("stopped");
    cluster.act("pg02", "promote").with(0);
    let end = "select pg_walfile_name(end_of_wal), end_of_wal - '0/0'
               from pg_current_wal_insert_lsn() as end_of_wal";
    let end = cluster.sql("pg02", end);
    cluster.signal("pg02", Signal::SIGKILL);
    // It may have noticed the death of its server.
    let _ = kill(sender, Signal::SIGKILL);

    let (file, end) = end.split_once('|').expect("two columns");
    let half = end.parse::<usize>().expect("a position") % (16 << 20) / 2;
    let wal = |node: &str| cluster.data(node).join("pg_wal");
    let mut segment = fs::read(wal("pg02").join(file)).expect("a segment");
    segment[half..].fill(0);
    fs::write(wal("pg02").join(file), segment).expect("written");
    for name in [file, &format!("{}.history", &file[..8])] {
        cluster.copy(&wal("pg02").join(name), &wal("pg03").join(name));
    }
    // It knows the new timeline, and could send it.
    cluster.refuse_replication("pg01");
    kill(receiver, Signal::SIGCONT).expect("continued");
    eventually("pg03 looks for the new timeline", || {
        let log = fs::read_to_string(cluster.path("pg03.log")).expect("a log");
        log.contains("new target timeline")
    });

    cluster.leaves("pg02", "down");
    cluster.scores("pg03", "100");
    cluster.act("pg03", "promote").with(0).logged(file);
    assert_eq!(cluster.sql("pg03", "select count(*) from before"), "10000");
}

/// It has usually just connected, and then it receives up to 16 MB first.
#[test]
fn a_second_copy_that_needs_a_moment_for_the_last_wal_counts() {
    until_in_time(|| {
        let cluster = three("sync");
        let both = cluster.sql("pg03", "show primary_conninfo");
        let second = both.replace(&format!("{},", address("pg01")), "").replace('\'', "''");
        cluster.alter_system("pg03", &format!("primary_conninfo = '{second}'"));
        cluster.streams("pg02", "pg03");
        let receiver = cluster.freeze_walreceiver("pg03");
        cluster.sql("pg01", "create table t as select 1 as n");
        cluster.act("pg01", "demote").with(0);
        let promote = cluster.begin("pg02", "promote", &[]);
        eventually("the claims are written", || {
            equal(cluster.value("pg01", "Postgresql-data-status"), "DISCONNECT")
        });
        // Time for a promotion that does not wait. It should wait for 300 ms.
        sleep(Duration::from_millis(50));
        kill(receiver, Signal::SIGCONT).expect("continued");
        let promoted = promote.end().with(0);
        if promoted.stderr.contains("agent.promote.alone") {
            return Err(Missed("the promotion began before pg03 had all WAL"));
        }
        let data = cluster.attribute("pg03", "Postgresql-data-status");
        assert_eq!(data.as_deref(), Some("STREAMING|SYNC@3"), "{}", promoted.stderr);
        Ok(())
    });
}

#[test]
fn a_new_primary_that_no_standby_follows_does_not_wait_for_one() {
    let cluster = three("sync");
    cluster.halt("pg03");
    cluster.alter_system("pg02", "wal_retrieve_retry_interval = '1h'");
    cluster.act("pg01", "demote").with(0);
    let promoted = cluster.act("pg02", "promote").with(0);
    promoted.logged("agent.promote.alone");
    goal(
        "promote if the expected standby does not connect",
        promoted.took,
        Duration::from_secs(10),
    );
    cluster.sql("pg02", "create table t as select 1 as n");
    let data = cluster.attribute("pg03", "Postgresql-data-status");
    assert!(!data.is_some_and(|data| data.starts_with("STREAMING|SYNC")));
}

/// There is no other standby, so `strict` decides.
#[test]
fn with_two_nodes_the_first_commit_of_a_strict_primary_waits_for_the_old_one() {
    let mut cluster = Cluster::pair();
    cluster.remove_node("pg03");
    cluster.parameters.insert("strict", "true".to_owned());
    eventually("pg02 knows that it must wait", || {
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg02", "monitor").with(0);
        cluster.sql("pg02", "show synchronous_standby_names").contains("no standby")
    });
    cluster.streams("pg01", "pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    let mut write = cluster.waiting_commit("pg02", "create table first_commit as select 1 as n");
    cluster.follows_in_sync("pg02", "pg01");
    eventually("the commit ends", || write.try_wait().expect("psql").is_some());
}

#[test]
fn a_standby_returns_to_a_primary_that_was_restarted() {
    let cluster = three("sync");
    let data = text(&cluster.data("pg01"));
    cluster.as_postgres("pg_ctl", &["-D", &data, "-m", "fast", "-w", "stop"]);
    cluster.streams("pg02", "pg03");
    cluster.start_as_primary("pg01");
    cluster.streams("pg01", "pg02");
    cluster.settle("pg01", "pg02");
    eventually("pg03 follows pg01 again", || {
        cluster.act("pg03", "monitor").with(0);
        equal(
            cluster.answer("pg03", "select sender_host from pg_stat_wal_receiver"),
            address("pg01"),
        )
    });
}

/// The first monitor of a new primary ends the old primary's status before it sets its own. In that moment the second
/// copy may be changing the timeline, so it receives nothing.
#[test]
fn a_second_copy_stays_with_a_new_primary_that_has_no_status_yet() {
    let cluster = three("sync");
    cluster.refuse_replication("pg01");
    cluster.act("pg01", "demote").with(0);
    eventually("pg03 has all WAL from pg02", || {
        let has_all = "select flush_lsn = pg_last_wal_receive_lsn() from pg_stat_replication
                       where application_name = 'pg03'";
        equal(cluster.sql("pg02", has_all), "t")
    });
    let startup = cluster.process("pg03", "startup");
    kill(startup, Signal::SIGSTOP).expect("stopped");
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "show synchronous_standby_names"), "\"pg03\"");
    eventually("pg03 is at the end of the old timeline", || {
        equal(cluster.sql("pg03", "select status from pg_stat_wal_receiver"), "waiting")
    });
    cluster.set_attribute("pg01", "Postgresql-status", "HS:alone");
    cluster.act("pg03", "monitor").with(0);
    kill(startup, Signal::SIGCONT).expect("continued");

    // No monitor runs from here on, so nothing would bring it back.
    let mut write = cluster.psql("pg02", "create table first_commit as select 1 as n");
    let mut write = write.stdout(Stdio::null()).spawn().expect("psql");
    let ended = eventually("the first commit ends", || {
        write.try_wait().expect("psql").ok_or_else(|| cluster.sql("pg03", "show primary_conninfo"))
    });
    assert!(ended.success());
    let follows = cluster.sql("pg03", "show primary_conninfo");
    assert!(follows.contains(&address("pg02")), "{follows}");
}

/// With two addresses it connects twenty times a second. Each time Postgres calls it streaming for a moment, and it
/// confirms WAL that the new primary has not written yet.
#[test]
fn a_node_that_diverged_and_began_without_a_primary_confirms_nothing_and_is_rewound() {
    let mut cluster = three("sync");
    for (name, value) in
        [("rewind", "true"), ("replication_slots", "true"), ("sync_logical_slots", "true")]
    {
        cluster.parameters.insert(name, value.to_owned());
    }
    for node in ["pg02", "pg03"] {
        cluster.halt(node);
    }
    cluster.sql("pg01", "set synchronous_commit = local; create table only_here as select 1");
    cluster.crash("pg01");
    cluster.leaves("pg01", "down");
    cluster.start_and_promote("pg02");
    cluster.act("pg03", "start").with(0);
    cluster.settle("pg02", "pg03");

    cluster.set_attribute("pg02", "Postgresql-status", "STOP");
    cluster.act("pg01", "start").with(0);
    cluster.set_attribute("pg02", "Postgresql-status", "PRI");
    // One makes it follow, and two must find the same.
    let monitor = || {
        cluster.act("pg02", "monitor").with(8);
        let status = cluster.attribute("pg01", "Postgresql-status");
        assert_eq!(status.as_deref(), Some("HS:alone"));
        cluster.act("pg01", "monitor")
    };
    assert_eq!([monitor().code, monitor().code], [0, 0]);
    eventually("the monitor fails", || monitor().failure()).with(1);
    cluster.restart("pg01");
    follows(&cluster, "pg02", "pg01");
    assert_eq!(cluster.sql("pg01", "select to_regclass('only_here') is null"), "t");
}
