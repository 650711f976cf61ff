//! Replication slots keep WAL for the nodes that need it, and for no others.

use std::fs;

use pgcm_testing::{blocking::eventually, equal};

use crate::{cluster::Cluster, follows};

/// Only slots keep WAL.
const CONFIG: &str = "wal_keep_size = 0\nmin_wal_size = '32MB'\nmax_wal_size = '64MB'\n";

const ON: (&str, &str) = ("replication_slots", "true");
const OFF: (&str, &str) = ("replication_slots", "false");

pub(super) const LOGICAL: [(&str, &str); 2] = [ON, ("sync_logical_slots", "true")];

pub(super) fn cluster_of(
    standbys: &[&str],
    parameters: &[(&'static str, &str)],
    config: &str,
) -> Cluster {
    let mut cluster = Cluster::new();
    for (name, value) in parameters {
        cluster.parameters.insert(name, (*value).to_owned());
    }
    cluster.configure("pg01", &format!("{CONFIG}{config}"));
    cluster.start_primary();
    for standby in standbys {
        cluster.add(standby);
        follows(&cluster, "pg01", standby);
    }
    cluster.settle("pg01", "pg02");
    cluster
}

pub(super) fn slots(cluster: &Cluster, node: &str, condition: &str) -> String {
    cluster.sql(
        node,
        &format!(
            "select coalesce(string_agg(slot_name, ' ' order by slot_name), '') \
             from pg_replication_slots where {condition}"
        ),
    )
}

/// Writes `segments` files of 16 MB of WAL.
pub(super) fn grow(cluster: &Cluster, primary: &str, segments: u32) {
    for _ in 0..segments {
        cluster.sql(primary, "select pg_logical_emit_message(false, 'grow', 'by a file')");
        cluster.sql(primary, "select pg_switch_wal()");
    }
    cluster.sql(primary, "checkpoint");
}

/// Whether a standby's log says that the WAL it needs is gone.
fn lacks_wal(cluster: &Cluster, standby: &str) -> bool {
    let log = fs::read_to_string(cluster.path(&format!("{standby}.log"))).expect("a log");
    log.contains("has already been removed")
}

/// Waits until a standby has everything that its primary wrote, or can never get it.
fn catches_up(cluster: &Cluster, primary: &str, standby: &str) {
    let position = cluster.sql(primary, "select pg_current_wal_flush_lsn()");
    eventually(&format!("{standby} has replayed"), || {
        cluster.sql(standby, &format!("select pg_last_wal_replay_lsn() >= '{position}'")) == "t"
            || lacks_wal(cluster, standby)
    });
}

/// Lets a standby remove the WAL that it does not need.
fn forget_wal(cluster: &Cluster, primary: &str, standby: &str) {
    catches_up(cluster, primary, standby);
    cluster.sql(standby, "checkpoint");
}

/// How many bytes of WAL a slot keeps.
fn keeps(cluster: &Cluster, node: &str, slot: &str) -> i64 {
    let now = "case when pg_is_in_recovery() then pg_last_wal_replay_lsn() \
               else pg_current_wal_lsn() end";
    let kept = cluster.sql(
        node,
        &format!(
            "select pg_wal_lsn_diff({now}, restart_lsn)::bigint from pg_replication_slots \
             where slot_name = '{slot}'"
        ),
    );
    kept.parse().unwrap_or_else(|_| panic!("{slot} on {node} keeps `{kept}`"))
}

pub(super) fn switch_over(cluster: &Cluster, old: &str, new: &str) {
    cluster.streams(old, new);
    cluster.act(old, "demote").with(0);
    cluster.act(new, "promote").with(0);
    cluster.act(new, "monitor").with(8);
}

fn slots_everywhere(cluster: &Cluster, primary: &str, standbys: [&str; 2]) {
    eventually("every node keeps a slot for each other node", || {
        cluster.act(primary, "monitor").with(8);
        for standby in standbys {
            cluster.act(standby, "monitor").with(0);
        }
        let active = standbys.map(|node| format!("pgcm_{node}")).join(" ");
        let [one, other] = standbys;
        let reserved = "restart_lsn is not null";
        let kept = |a: &str, b: &str| {
            let mut names = [format!("pgcm_{a}"), format!("pgcm_{b}")];
            names.sort();
            names.join(" ")
        };
        slots(cluster, primary, "active") == active
            && slots(cluster, one, reserved) == kept(primary, other)
            && slots(cluster, other, reserved) == kept(primary, one)
    });
}

#[test]
fn every_node_keeps_a_slot_for_each_other_one_before_and_after_a_switchover() {
    let cluster = cluster_of(&["pg02", "pg03"], &[ON], "");
    slots_everywhere(&cluster, "pg01", ["pg02", "pg03"]);
    cluster.forget_calls();
    cluster.act("pg01", "monitor").with(8);
    cluster.act("pg02", "monitor").with(0);
    let calls = cluster.calls();
    assert_eq!(calls.len(), 2, "quiet monitors only read the CIB: {calls:?}");

    switch_over(&cluster, "pg01", "pg02");
    for standby in ["pg01", "pg03"] {
        follows(&cluster, "pg02", standby);
    }
    slots_everywhere(&cluster, "pg02", ["pg01", "pg03"]);
}

/// Whether pg03 streams from pg02, after it was away while pg02 became the primary and wrote. `None` if pg02
/// itself was too late, so that nothing was tested.
fn comes_back_to_the_new_primary(parameters: &[(&'static str, &str)]) -> Option<bool> {
    let cluster = cluster_of(&["pg02", "pg03"], parameters, "");
    // The standby that is online must not lack WAL. The test is about what the new primary keeps.
    cluster.alter_system("pg01", "wal_keep_size = '512MB'");
    for _ in 0..2 {
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg02", "monitor").with(0);
        cluster.act("pg03", "monitor").with(0);
    }
    cluster.halt("pg03");
    for _ in 0..5 {
        cluster.sql("pg01", "select pg_switch_wal() from pg_logical_emit_message(false, 'a', 'b')");
        catches_up(&cluster, "pg01", "pg02");
    }
    cluster.sql("pg01", "checkpoint");
    cluster.act("pg02", "monitor").with(0);
    forget_wal(&cluster, "pg01", "pg02");
    if lacks_wal(&cluster, "pg02") {
        // Without slots, a standby that is a little slow may also be too late.
        return None;
    }
    switch_over(&cluster, "pg01", "pg02");
    grow(&cluster, "pg02", 5);
    cluster.act("pg03", "start").with(0);
    let mut streams = false;
    eventually("pg03 streams, or WAL is missing", || {
        cluster.act("pg03", "monitor").with(0);
        let query = "select count(*) from pg_stat_replication where application_name = 'pg03' \
                     and state = 'streaming' and replay_lsn = pg_current_wal_lsn()";
        streams = cluster.sql("pg02", query) == "1";
        streams || lacks_wal(&cluster, "pg03")
    });
    Some(streams)
}

#[test]
fn a_standby_that_was_away_finds_its_wal_on_the_new_primary() {
    assert_eq!(comes_back_to_the_new_primary(&[ON]), Some(true));
}

#[test]
fn without_slots_the_new_primary_has_removed_that_wal() {
    let tried = (0..5).find_map(|_| comes_back_to_the_new_primary(&[OFF]));
    assert_eq!(tried, Some(false), "none: pg02 lacked WAL five times");
}

#[test]
fn a_former_primary_keeps_no_rows_for_its_former_standbys() {
    let config = "hot_standby_feedback = on\nwal_receiver_status_interval = '1s'\n";
    let cluster = cluster_of(&["pg02"], &[ON], config);
    slots_everywhere_pair(&cluster);
    eventually("pg02 gives feedback", || {
        equal(slots(&cluster, "pg01", "xmin is not null"), "pgcm_pg02")
    });
    switch_over(&cluster, "pg01", "pg02");
    eventually("pg01 accepts sessions", || equal(cluster.answer("pg01", "select 1"), "1"));
    assert_eq!(slots(&cluster, "pg01", "xmin is not null"), "pgcm_pg02");
    follows(&cluster, "pg02", "pg01");
    eventually("pg01 keeps no rows by its slots", || {
        cluster.act("pg01", "monitor").with(0);
        slots(&cluster, "pg01", "xmin is not null or catalog_xmin is not null").is_empty()
    });
    assert_eq!(slots(&cluster, "pg01", "restart_lsn is not null"), "pgcm_pg02");
}

#[test]
fn slots_on_a_standby_move_with_their_nodes_and_wait_for_an_absent_one() {
    let cluster = cluster_of(&["pg02", "pg03"], &[ON], "");
    slots_everywhere(&cluster, "pg01", ["pg02", "pg03"]);
    let moved = |slot: &str| {
        eventually(&format!("{slot} moves on pg02"), || {
            cluster.act("pg02", "monitor").with(0);
            keeps(&cluster, "pg02", slot) < 2 * 16 * 1024 * 1024
        });
    };
    grow(&cluster, "pg01", 6);
    forget_wal(&cluster, "pg01", "pg03");
    forget_wal(&cluster, "pg01", "pg02");
    moved("pgcm_pg01");
    moved("pgcm_pg03");

    cluster.halt("pg03");
    grow(&cluster, "pg01", 6);
    forget_wal(&cluster, "pg01", "pg02");
    moved("pgcm_pg01");
    let kept = keeps(&cluster, "pg02", "pgcm_pg03");
    assert!(kept >= 6 * 16 * 1024 * 1024, "{kept} bytes for the node that is away");
}

#[test]
fn the_slot_of_a_node_that_left_goes_and_foreign_slots_stay() {
    let cluster = cluster_of(&["pg02"], &[ON], "");
    for foreign in ["backup", "pgcmx", "reports_pgcm_pg03"] {
        let create = format!("select pg_create_physical_replication_slot('{foreign}', true)");
        cluster.sql("pg01", &create);
    }
    cluster.sql("pg01", "select pg_create_physical_replication_slot('pgcm_pg01', true)");
    cluster.act("pg01", "monitor").with(8);
    let foreign = "backup pgcm_pg02 pgcmx reports_pgcm_pg03";
    let with_pg03 = "backup pgcm_pg02 pgcm_pg03 pgcmx reports_pgcm_pg03";
    assert_eq!(slots(&cluster, "pg01", "true"), with_pg03);

    cluster.remove_node("pg03");
    fs::write(cluster.path("quorum"), "0").expect("written");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(slots(&cluster, "pg01", "true"), with_pg03, "no quorum, no certainty");
    fs::remove_file(cluster.path("quorum")).expect("removed");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(slots(&cluster, "pg01", "true"), foreign);
}

#[test]
fn a_lost_standby_costs_no_more_wal_than_allowed_and_is_named() {
    let on = [ON, ("slot_wal_limit", "32MB"), ("rewind", "true")];
    let cluster = cluster_of(&["pg02"], &on, "");
    cluster.halt("pg02");
    cluster.lets_go();
    grow(&cluster, "pg01", 12);
    let on_disk = cluster.sql("pg01", "select sum(size) from pg_ls_waldir()");
    let on_disk: u64 = on_disk.parse().expect("a sum");
    assert!(on_disk < 8 * 16 * 1024 * 1024, "{on_disk} bytes of WAL");

    let ended = cluster.act("pg01", "monitor").with(8);
    ended.logged("agent.slots.lost").logged("pg02").logged("pg_basebackup").logged("pgcm_pg02");
    assert_eq!(slots(&cluster, "pg01", "wal_status = 'lost'"), "");
    let again = cluster.act("pg01", "monitor").with(8);
    assert!(!again.stderr.contains("agent.slots.lost"), "once is enough: {}", again.stderr);

    cluster.act("pg02", "start").with(0);
    cluster.act("pg01", "monitor").with(8);
    eventually("pg02 says that it has to be made anew", || {
        let said = cluster.act("pg02", "monitor").with(0).stderr;
        said.contains("agent.slots.behind") && said.contains("pg_basebackup")
    });
    // It keeps requesting WAL, and that alone is not logged again.
    cluster.act("pg01", "monitor").with(8).never_logged("agent.slots.lost");
}

#[test]
fn slots_go_when_they_are_switched_off_and_come_back_before_they_are_named() {
    let mut cluster = cluster_of(&["pg02"], &[ON], "");
    slots_everywhere_pair(&cluster);
    cluster.parameters.insert(OFF.0, OFF.1.to_owned());
    eventually("no slot is left", || {
        cluster.act("pg02", "monitor").with(0);
        cluster.act("pg01", "monitor").with(8);
        ["pg01", "pg02"]
            .iter()
            .all(|node| slots(&cluster, node, "slot_name <> 'pgcm_pg03'").is_empty())
    });
    assert_eq!(cluster.sql("pg02", "show primary_slot_name"), "");
    follows(&cluster, "pg01", "pg02");

    // The standby comes first: it creates its slot on the primary itself.
    cluster.parameters.insert("replication_slots", "true".to_owned());
    eventually("pg02 streams with its slot", || {
        cluster.act("pg02", "monitor").with(0);
        equal(slots(&cluster, "pg01", "active"), "pgcm_pg02")
    });
    let log = fs::read_to_string(cluster.path("pg02.log")).expect("a log");
    assert!(!log.contains("replication slot \"pgcm_pg02\" does not exist"), "{log}");
}

/// The slots of others, such as Debezium, may need more than the usual limit.
#[test]
fn the_operators_own_limit_for_slots_counts_unless_the_agent_has_one() {
    let mut cluster = Cluster::new();
    let limit = |cluster: &Cluster| {
        cluster.restart("pg01");
        cluster.sql("pg01", "show max_slot_wal_keep_size")
    };
    assert_ne!(limit(&cluster), "-1", "a lost standby must not fill the disk");
    cluster.act("pg01", "stop").with(0);
    cluster.start_as_primary("pg01");
    eventually("it is limited although the agent has not started it", || {
        cluster.act("pg01", "monitor");
        cluster.sql("pg01", "show max_slot_wal_keep_size") != "-1"
    });
    cluster.configure("pg01", "max_slot_wal_keep_size = '50GB'");
    assert_eq!(limit(&cluster), "50GB");
    cluster.sql("pg01", "alter system set max_slot_wal_keep_size = '60GB'");
    assert_eq!(limit(&cluster), "60GB");
    cluster.act("pg01", "stop").with(0);
    cluster.start_as_primary("pg01");
    cluster.act("pg01", "monitor").with(8);
    let own = fs::read_to_string(cluster.data("pg01").join("postgresql.auto.conf")).expect("there");
    assert!(own.contains("60GB"), "{own}");
    assert_eq!(cluster.sql("pg01", "show max_slot_wal_keep_size"), "60GB");
    cluster.parameters.insert("slot_wal_limit", "1GB".to_owned());
    assert_eq!(limit(&cluster), "1GB");
}

/// cloudnative-pg/cloudnative-pg#11252 and #3588: `pg_basebackup -R -S` leaves the name of a slot that is gone later.
#[test]
fn a_standby_does_not_insist_on_the_slot_of_its_base_backup() {
    let cluster = cluster_of(&["pg02"], &[("replication_slots", "false")], "");
    cluster.back_up("pg03", &["-R", "-C", "-S", "pgcm_pg03"]);
    cluster.own_configuration("pg03");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(slots(&cluster, "pg01", "true"), "");
    cluster.act("pg03", "start").with(0);
    follows(&cluster, "pg01", "pg03");
}

#[test]
fn a_standby_streams_without_a_slot_if_the_primary_has_room_for_none() {
    let cluster = Cluster::new();
    cluster.configure("pg01", "max_replication_slots = 0");
    cluster.act("pg01", "start").with(0);
    cluster.act("pg01", "promote").with(0);
    cluster.back_up("pg02", &["-N", "--no-slot"]);
    cluster.own_configuration("pg02");
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
    assert_eq!(cluster.sql("pg02", "show primary_slot_name"), "");
}

/// As during an update of the agents, if the primary's comes last.
#[test]
fn a_standby_streams_with_a_slot_that_the_agent_of_the_primary_does_not_keep() {
    let mut cluster = Cluster::new();
    cluster.parameters.insert(OFF.0, OFF.1.to_owned());
    cluster.start_primary();
    cluster.parameters.clear();
    cluster.add("pg02");
    eventually("pg02 streams with its slot", || {
        cluster.act("pg02", "monitor").with(0);
        equal(slots(&cluster, "pg01", "active"), "pgcm_pg02")
    });
}

fn slots_everywhere_pair(cluster: &Cluster) {
    eventually("both have a slot for the other", || {
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg02", "monitor").with(0);
        slots(cluster, "pg01", "active") == "pgcm_pg02"
            && slots(cluster, "pg02", "restart_lsn is not null") == "pgcm_pg01"
    });
}

#[test]
fn servers_that_cannot_copy_logical_slots_are_not_told_to() {
    // Versions before 17 would not start with it, and some of 17 would end while wal_level is too low.
    let cluster = cluster_of(&["pg02"], &LOGICAL, "wal_level = replica\n");
    for node in ["pg01", "pg02"] {
        let text = fs::read_to_string(cluster.data(node).join("pgcm.conf")).expect("written");
        for setting in
            ["sync_replication_slots", "synchronized_standby_slots", "hot_standby_feedback"]
        {
            assert!(!text.contains(setting), "{text}");
        }
    }
}
