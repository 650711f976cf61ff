//! Histories that a cluster can have after a split, and what must not be followed or removed.

use std::fs;

use pgcm_testing::blocking::eventually;

use super::{
    cluster::{Cluster, text, version},
    follows,
};

fn has(cluster: &Cluster, node: &str, table: &str) -> bool {
    cluster.sql(node, &format!("select to_regclass('{table}') is not null")) == "t"
}

/// patroni/patroni#1251 and #890: each side of a split was promoted and chose the same number. The standby streamed
/// from the other side, and its data was corrupt.
#[test]
fn another_timeline_with_the_same_number_is_never_followed() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("rewind", "true".to_owned());
    // Both begin a new timeline at the same position.
    cluster.act("pg01", "stop").with(0);
    cluster.sql("pg02", "select pg_promote()");
    cluster.sql("pg02", "create table only_here as select 1");
    cluster.start_primary();
    let timeline = "select timeline_id from pg_control_checkpoint()";
    cluster.sql("pg02", "checkpoint");
    cluster.sql("pg01", "checkpoint");
    assert_eq!(cluster.sql("pg01", timeline), cluster.sql("pg02", timeline));
    for _ in 0..2 {
        cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
    }
    cluster.act("pg02", "stop").with(0);

    let refused = cluster.act("pg02", "start").with(1);
    refused.reason_says("same number");
    assert!(refused.commands().contains("pg_basebackup"), "{}", refused.commands());
    assert!(!refused.commands().contains("pg_rewind"), "it sees no difference");
}

/// The same if the node came back before the other side was the primary, so that its start could not compare anything.
#[test]
fn a_running_standby_does_not_turn_to_another_timeline_with_the_same_number() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("rewind", "true".to_owned());
    cluster.act("pg01", "stop").with(0);
    cluster.sql("pg02", "select pg_promote()");
    cluster.sql("pg02", "create table only_here as select 1");
    // In a split its own Pacemaker promotes it, so the agent finds no sign of work by hand.
    fs::remove_file(cluster.data("pg02").join("pgcm.watch")).expect("removed");
    cluster.restart("pg02");
    cluster.start_primary();
    for _ in 0..2 {
        cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
    }

    cluster.act("pg02", "monitor").with(1).reason_says("same number");
    assert_eq!(cluster.streaming("pg01", "pg02"), 0);
    cluster.act("pg02", "stop").with(0);
    let refused = cluster.act("pg02", "start").with(1);
    assert!(refused.commands().contains("pg_basebackup"), "{}", refused.commands());
}

/// vmware-archive/pg_rewind#15, greenplum-db/gpdb#11851 and cloudnative-pg/cloudnative-pg#3680: the recovery of the old
/// primary removed WAL that `pg_rewind` needed next.
#[test]
fn the_recovery_of_a_crashed_primary_keeps_the_wal_for_its_rewind() {
    let mut cluster = Cluster::new();
    cluster.parameters.insert("rewind", "true".to_owned());
    cluster.configure("pg01", "wal_keep_size = 0");
    cluster.start_pair();
    if version() < 14 {
        // There pg_rewind itself removes the WAL that the new primary lacks. This applies from the next start.
        cluster.configure("pg02", "wal_keep_size = 1GB");
    }
    // The last checkpoint that both nodes have is some files before their histories part.
    cluster.sql("pg01", "checkpoint");
    for _ in 0..3 {
        cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
    }
    cluster.sql("pg01", "create table shared as select 1");
    cluster.halt("pg02");
    cluster.sql("pg01", "set synchronous_commit = local; create table only_here as select 1");
    cluster.crash("pg01");
    cluster.act("pg01", "stop").with(0);
    cluster.start_and_promote("pg02");
    cluster.sql("pg02", "create table only_there as select 1");

    cluster.act("pg01", "start").with(0);
    follows(&cluster, "pg02", "pg01");
    eventually("pg01 has what pg02 wrote", || has(&cluster, "pg01", "only_there"));
    assert!(!has(&cluster, "pg01", "only_here"));
}

/// cloudnative-pg/cloudnative-pg#3147: a promotion failed after its history was in the archive. New standbys followed
/// that history, which no server has.
#[test]
fn a_history_that_a_failed_promotion_left_in_the_archive_leads_no_copy_astray() {
    if version() < 14 {
        // There a running server cannot turn to the archive later, so a copy always asks it first.
        return;
    }
    let cluster = Cluster::pair();
    cluster.back_up("pg03", &["-N"]);
    cluster.own_configuration("pg03");
    let end = cluster.sql("pg01", "select pg_current_wal_lsn()");
    let archive = cluster.path("archive");
    fs::create_dir(&archive).expect("created");
    let history = format!("1\t0/1000000\tbefore\n2\t{end}\tno recovery target specified\n");
    fs::write(archive.join("00000003.history"), history).expect("written");
    let restore = format!("restore_command = 'cp {}/%f %p'", text(&archive));
    cluster.configure("pg03", &restore);
    cluster.sql("pg01", "create table later as select 1");

    cluster.act("pg03", "start").with(0);
    follows(&cluster, "pg01", "pg03");
    eventually("pg03 has what pg01 wrote", || has(&cluster, "pg03", "later"));
}
