//! Logical failover slots: their consumers continue on the new primary (Postgres 17).

use std::{fs, time::Duration};

use nix::sys::signal::{Signal, kill};
use pgcm_testing::{blocking::eventually, equal};

use super::{
    cluster::{Cluster, version},
    slots::{LOGICAL, cluster_of, slots, switch_over},
};

/// Older servers have no logical slots that a standby could take over.
#[track_caller]
fn needs_17() {
    assert!(version() >= 17, "the module `logical_slots` needs Postgres 17");
}

/// Reads the changes that the logical slot has for its consumer, and confirms them.
fn consume(cluster: &Cluster, node: &str, seen: &mut Vec<u32>) {
    let changes =
        cluster.sql(node, "select data from pg_logical_slot_get_changes('cdc', null, null)");
    let inserted = changes.lines().filter(|line| line.contains("INSERT"));
    let number = |line: &str| line.rsplit("n[integer]:").next()?.trim().parse::<u32>().ok();
    seen.extend(inserted.filter_map(number));
}

#[test]
fn a_logical_failover_slot_survives_a_switchover_there_and_back() {
    needs_17();
    let cluster = cluster_of(&["pg02"], &LOGICAL, "wal_level = logical\n");
    cluster.sql("pg01", "create table t (n integer)");
    let create = "select pg_create_logical_replication_slot('cdc', 'test_decoding', \
                  failover => true)";
    cluster.sql("pg01", create);
    let (mut written, mut seen) = (0, Vec::new());
    let mut write = |node: &str| {
        written += 1;
        cluster.sql(node, &format!("insert into t values ({written})"));
        written
    };
    for (old, new) in [("pg01", "pg02"), ("pg02", "pg01"), ("pg01", "pg02")] {
        eventually(&format!("{new} has a copy of the slot"), || {
            cluster.act(old, "monitor").with(8);
            cluster.act(new, "monitor").with(0);
            write(old);
            consume(&cluster, old, &mut seen);
            cluster.sql(old, "select pg_log_standby_snapshot()");
            // This wakes the process that copies slots. It sleeps up to 30 s between attempts.
            cluster.sql(new, "select pg_reload_conf()");
            equal(slots(&cluster, new, "synced and not temporary and failover"), "cdc")
        });
        let waits_for = cluster.sql(old, "show synchronized_standby_slots");
        assert_eq!(waits_for, format!("pgcm_{new}"));
        cluster.settle(old, new);
        // No consumer has read this one when the primary changes.
        write(old);
        switch_over(&cluster, old, new);
        write(new);
        cluster.follows_in_sync(new, old);
        consume(&cluster, new, &mut seen);
    }
    let last = write("pg02");
    consume(&cluster, "pg02", &mut seen);
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen, (1..=last).collect::<Vec<u32>>(), "every change was seen");
}

#[test]
fn a_logical_consumer_never_overtakes_the_standby_nor_holds_up_a_switchover() {
    needs_17();
    let cluster = cluster_of(&["pg02"], &LOGICAL, "wal_level = logical\n");
    cluster.sql("pg01", "create table t (n integer)");
    cluster.sql(
        "pg01",
        "select pg_create_logical_replication_slot('cdc', 'test_decoding', failover => true)",
    );
    eventually("the consumer has to wait for pg02", || {
        cluster.act("pg01", "monitor").with(8);
        equal(cluster.answer("pg01", "show synchronized_standby_slots"), "pgcm_pg02")
    });
    let file = cluster.path("changes");
    let mut consumer = cluster.consumer("pg01", "cdc", &file).spawn().expect("pg_recvlogical");
    let told = |n: u32| {
        let text = fs::read_to_string(&file).unwrap_or_default();
        text.contains(&format!("n[integer]:{n}\n"))
    };
    cluster.sql("pg01", "insert into t values (1)");
    eventually("the consumer hears of a change", || told(1));

    let pid = cluster.freeze_walreceiver("pg02");
    cluster.sql("pg01", "set synchronous_commit = local; insert into t values (2)");
    // Time for the consumer to hear of it too early.
    std::thread::sleep(Duration::from_secs(2));
    let early = told(2);
    kill(pid, Signal::SIGCONT).expect("continued");
    assert!(!early, "the consumer heard of what the standby did not have");
    eventually("the consumer hears of it with the standby", || told(2));

    cluster.act("pg01", "demote").with(0).logged("agent.demote.proven");
    cluster.act("pg02", "promote").with(0);
    let _ = consumer.kill();
    consumer.wait().expect("ended");
}
