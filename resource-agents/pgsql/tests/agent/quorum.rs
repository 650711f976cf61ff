//! Quorum mode and its elections, with three Postgres instances.

use std::{fs, time::Duration};

use nix::sys::signal::{Signal, kill};
use pgcm_testing::{blocking::eventually, equal, goal};

use crate::{
    action::SHORT,
    attributes,
    cluster::{Cluster, address, chmod},
    follows,
    gate::Gate,
    window::until_in_time,
};

/// The goal for an action while clients wait.
const CLIENTS_WAIT: Duration = Duration::from_secs(2);

/// pg01 is the primary. pg02 and pg03 are its quorum, and commits wait for one of them.
fn three() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.parameters.insert("rep_mode", "quorum".to_owned());
    cluster.act("pg01", "start").with(0);
    cluster.act("pg01", "promote").with(0);
    cluster.add("pg02");
    cluster.add("pg03");
    settle(&cluster, "pg01", "1 of pg02,pg03 on timeline 2");
    for node in ["pg02", "pg03"] {
        attributes(&cluster, node, "HS:quorum", "STREAMING|QUORUM", "100");
    }
    cluster
}

/// Runs the primary's monitor until its claim is `claim`.
#[track_caller]
fn settle(cluster: &Cluster, primary: &str, claim: &str) {
    eventually(claim, || {
        for node in ["pg01", "pg02", "pg03"].iter().filter(|node| cluster.pid(node).is_some()) {
            cluster.act(node, "monitor");
        }
        let names = cluster.sql(primary, "show synchronous_standby_names");
        let members = claim.split(' ').nth(2).expect("members");
        members.split(',').try_for_each(|member| cluster.connection(primary, member))?;
        equal(cluster.value(primary, "Postgresql-quorum"), claim)?;
        if names.replace('"', "").ends_with(&format!("({members})")) { Ok(()) } else { Err(names) }
    });
    cluster.act(primary, "monitor").with(8);
}

/// Stops pg03 from receiving anything more from pg01. pg02 continues.
///
/// pg03 does not know yet that it could follow pg02, so it stays behind until an election.
pub(crate) fn cut_off_pg03(cluster: &Cluster) {
    let file = cluster.data("pg03").join("pgcm.conf");
    let settings = fs::read_to_string(&file).expect("written by the agent");
    let both = format!("''{},{}''", address("pg01"), address("pg02"));
    fs::write(&file, settings.replace(&both, &address("pg01"))).expect("written");
    cluster.sql("pg03", "select pg_reload_conf()");
    eventually("pg03 knows pg01 only", || {
        !cluster.sql("pg03", "show primary_conninfo").contains(&address("pg02"))
    });
    cluster.refuse_replication("pg01");
    let walsenders = "select count(*) from pg_stat_replication where application_name = 'pg03'";
    cluster.sql(
        "pg01",
        "select pg_terminate_backend(pid) from pg_stat_replication where application_name = 'pg03'",
    );
    eventually("pg03 streams no more", || equal(cluster.answer("pg01", walsenders), "0"));
}

/// pg01 is lost after a commit that pg02 has and pg03 does not have.
fn lost_with_pg03_behind(cluster: &Cluster) {
    cut_off_pg03(cluster);
    cluster.sql("pg01", "create table acknowledged as select generate_series(1, 1000) as n");
    cluster.crash_and_stop("pg01");
}

#[test]
fn a_member_that_is_behind_gets_what_the_most_advanced_holds_before_it_is_promoted() {
    let cluster = three();
    lost_with_pg03_behind(&cluster);
    assert_eq!(cluster.sql("pg03", "select to_regclass('acknowledged') is null"), "t");
    let promoted = cluster.act("pg03", "promote").with(0);
    promoted.logged("agent.election.catch_up").logged("agent.election.caught_up");
    assert_eq!(cluster.sql("pg03", "select count(*) from acknowledged"), "1000");

    // Nothing of this election may affect the next one.
    for node in ["pg01", "pg02", "pg03"] {
        assert_eq!(cluster.attribute(node, "Postgresql-quorum"), None, "{node}");
    }
    assert_eq!(cluster.attribute("pg01", "Postgresql-data-status").as_deref(), Some("DISCONNECT"));
    cluster.crash("pg03");
    cluster.set_attribute("pg02", "master-Postgresql", "1000");
    cluster.act("pg02", "promote").with(1).reason_has("pg03 may");
}

#[test]
fn a_segment_that_pg_rewind_has_left_does_not_put_a_member_ahead() {
    let cluster = three();
    let segment = cluster.sql("pg01", "select redo_wal_file from pg_control_checkpoint()");
    let wal = |node: &str| cluster.data(node).join("pg_wal");
    let dropped = format!("00000003{}", &segment[8..]);
    cluster.copy(&wal("pg01").join(&segment), &wal("pg03").join(dropped));
    lost_with_pg03_behind(&cluster);
    cluster.act("pg03", "promote").with(0);
    assert_eq!(cluster.sql("pg03", "select count(*) from acknowledged"), "1000");
}

/// The CIB of the others would replace that of the candidate, and then no node would have a claim.
#[test]
fn a_candidate_whose_claim_no_other_node_has_seen_ends_no_other_claim() {
    let cluster = three();
    lost_with_pg03_behind(&cluster);
    let theirs = ["cib-of-pg01", "cib-of-pg03"].map(|name| cluster.path(name));
    for file in &theirs {
        fs::copy(cluster.path("cib.xml"), file).expect("copied");
    }
    cluster.act("pg02", "promote").with(1).reason_says("have the same claims");
    assert!(cluster.attribute("pg01", "Postgresql-quorum").is_some());
    assert_eq!(cluster.sql("pg02", "select pg_is_in_recovery()"), "t");
    theirs.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    cluster.act("pg02", "promote").with(0);
}

#[test]
fn the_most_advanced_member_is_promoted_at_once() {
    let cluster = three();
    lost_with_pg03_behind(&cluster);
    // Positions from an earlier election, or of a node that cannot be asked, do not count.
    cluster.set_attribute("pg03", "Postgresql-master-baseline", "00000000FF000000");
    cluster.set_attribute("pg03", "Postgresql-shutdown-lsn", "1:00000000FF000000");
    cluster.set_attribute("pg01", "Postgresql-shutdown-lsn", "2:00000000FF000000");
    cluster.set_attribute("pg03", "master-Postgresql", "1000");
    let promoted = cluster.act("pg02", "promote").with(0);
    promoted.logged("agent.promote.without");
    promoted.never_logged("agent.election.catch_up");
    assert_eq!(cluster.sql("pg02", "select count(*) from acknowledged"), "1000");
    follows(&cluster, "pg02", "pg03");
    // The first monitor of the new primary deletes the shutdown positions of stopped primaries.
    settle(&cluster, "pg02", "1 of pg03 on timeline 3");
    assert_eq!(cluster.attribute("pg03", "Postgresql-shutdown-lsn"), None);
    cluster.act("pg01", "start").with(0);
    follows(&cluster, "pg02", "pg01");
    settle(&cluster, "pg02", "1 of pg01,pg03 on timeline 3");
    assert_eq!(cluster.attribute("pg01", "Postgresql-quorum"), None);
}

#[test]
fn too_few_seen_is_a_bounded_refusal_that_names_them_and_heals() {
    let cluster = three();
    cluster.crash("pg03");
    cluster.crash_and_stop("pg01");
    let refused = cluster.act_within("pg02", "promote", SHORT).with(1);
    goal("promote with a timeout of 10 s refuses without a quorum", refused.took, SHORT);
    for part in ["pg03 (", "Start one of them, or pg01", "crm_attribute -N pg02", "2 of these"] {
        refused.reason_has(part);
    }
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
    cluster.act("pg02", "monitor").with(0).logged("agent.election.wait");

    cluster.act("pg03", "start").with(0).logged("agent.election.ask");
    cluster.scores("pg03", "100");
    cluster.scores("pg02", "100");
    cluster.act("pg02", "promote").with(0);
}

#[test]
fn a_lost_member_neither_blocks_the_others_nor_is_promoted_itself() {
    let cluster = three();
    cluster.crash("pg03");
    settle(&cluster, "pg01", "1 of pg02 on timeline 2");
    attributes(&cluster, "pg03", "HS:quorum", "DISCONNECT", "-INFINITY");
    cluster.sql("pg01", "create table acknowledged as select 1 as n");
    cluster.crash("pg01");
    cluster.restart("pg03");
    // A score that was set in a race.
    cluster.set_attribute("pg03", "master-Postgresql", "1000");
    cluster.act("pg03", "promote").with(1).reason_has("pg01 may");
    cluster.crash("pg03");
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select n from acknowledged"), "1");
}

#[test]
fn in_a_switchover_the_last_primary_stands_for_an_absent_member() {
    let cluster = three();
    cluster.crash("pg03");
    let demoted = cluster.act("pg01", "demote").with(0);
    demoted.never_logged("agent.demote.undo");
    // It would log this when the time of pg03 is over.
    demoted.never_logged("agent.demote.unproven");
    goal("demote while a member of the quorum is down", demoted.took, CLIENTS_WAIT);
    assert!(cluster.attribute("pg01", "Postgresql-shutdown-lsn").is_some());
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg02", "monitor").with(8);
    assert_eq!(cluster.attribute("pg01", "Postgresql-shutdown-lsn"), None);
    follows(&cluster, "pg02", "pg01");
    settle(&cluster, "pg02", "1 of pg01 on timeline 3");
}

/// With a location constraint that prefers it, a member with the same score would displace the new primary.
#[test]
fn after_a_move_by_hand_the_new_primary_outranks_the_members_before_its_first_monitor() {
    let cluster = three();
    cluster.move_by_hand("pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg03", "monitor").with(0);
    let scores = || ["pg01", "pg02", "pg03"].map(|it| cluster.value(it, "master-Postgresql"));
    assert_eq!(scores(), ["-INFINITY", "999", "100"]);
    cluster.act("pg02", "monitor").with(8);
    settle(&cluster, "pg02", "1 of pg01,pg03 on timeline 3");
    assert_eq!(scores(), ["100", "1000", "100"]);
}

#[test]
fn a_switchover_does_not_wait_for_a_member_that_lost_its_connection_to_the_primary() {
    let cluster = three();
    cut_off_pg03(&cluster);
    let demoted = cluster.act("pg01", "demote").with(0);
    // It would log this when the time of pg03 is over.
    demoted.never_logged("agent.demote.unproven");
    goal("demote while a member of the quorum is cut off", demoted.took, CLIENTS_WAIT);
    let promoted = cluster.act("pg02", "promote").with(0);
    promoted.never_logged("agent.promote.unfinished");
    goal("promote while a member of the quorum is cut off", promoted.took, CLIENTS_WAIT);
}

/// Its disk hangs, or it is gigabytes behind.
#[test]
fn a_switchover_does_not_wait_for_a_standby_that_receives_nothing_more() {
    until_in_time(|| {
        let cluster = three();
        let receiver = cluster.freeze_walreceiver("pg03");
        // 50 MB, more than the buffers of a connection take.
        let rows = "select generate_series(1, 27000) as n, repeat('-', 1900) as filling";
        cluster.sql("pg01", &format!("create table acknowledged as {rows}"));
        let demoted = cluster.act("pg01", "demote").with(0);
        demoted.listed_in_time()?;
        demoted
            .logged("agent.demote.leave")
            .never_logged("agent.shutdown.escalate")
            .never_logged("agent.demote.unproven");
        goal("demote while a member of the quorum hangs", demoted.took, CLIENTS_WAIT);
        cluster.act("pg02", "promote").with(0);
        kill(receiver, Signal::SIGCONT).expect("continued");
        assert_eq!(cluster.sql("pg02", "select count(*) from acknowledged"), "27000");
        follows(&cluster, "pg02", "pg03");
        settle(&cluster, "pg02", "1 of pg01,pg03 on timeline 3");
        Ok(())
    });
}

/// A primary that stops archives its last segment, and nobody else does.
#[test]
fn a_switchover_does_not_wait_for_a_slow_archive() {
    until_in_time(|| {
        let cluster = three();
        let archive = cluster.path("archive");
        fs::create_dir(&archive).expect("made");
        // The server's user writes here.
        chmod(&archive, 0o777);
        let gate = Gate::of(&cluster);
        gate.open("");
        let command = format!("{}; cp %p {}/%f", gate.wait(), archive.display());
        cluster.configure("pg01", &format!("archive_mode = on\narchive_command = '{command}'\n"));
        cluster.restart("pg01");
        cluster.act("pg01", "promote").with(0);
        settle(&cluster, "pg01", "1 of pg02,pg03 on timeline 3");
        let archived = || fs::read_dir(&archive).expect("there").count();
        eventually("the archiver has nothing to do", || {
            let waiting =
                "select count(*) from pg_ls_archive_statusdir() where name like '%.ready'";
            equal(cluster.answer("pg01", waiting), "0")
        });
        gate.close();
        let before = archived();
        let demoted = cluster.act("pg01", "demote").with(0);
        demoted.proved_both_in_time()?;
        demoted.logged("agent.demote.archive");
        goal("demote while the archive hangs", demoted.took, CLIENTS_WAIT);
        let promoted = cluster.act("pg02", "promote").with(0);
        goal("promote while the archive of the old primary hangs", promoted.took, CLIENTS_WAIT);
        assert_eq!(archived(), before, "the archiver was not held back");
        gate.open("");
        cluster.act("pg01", "monitor").with(0);
        follows(&cluster, "pg02", "pg01");
        assert!(archived() > before, "the last segment is not archived");
        settle(&cluster, "pg02", "1 of pg01,pg03 on timeline 4");
        Ok(())
    });
}

fn changing_calls(cluster: &Cluster) -> Vec<String> {
    cluster.calls().into_iter().filter(|call| !call.contains("--query")).collect()
}

#[test]
fn a_switchover_with_all_members_changes_no_attribute_before_the_promotion() {
    until_in_time(|| {
        let cluster = three();
        cluster.forget_calls();
        cluster.act("pg01", "demote").with(0).proved_both_in_time()?;
        assert_eq!(changing_calls(&cluster), [""; 0]);
        cluster.forget_calls();
        let slow = cluster.path("slow-writes");
        fs::write(&slow, "").expect("written");
        cluster.act("pg02", "promote").with(0);
        fs::remove_file(slow).expect("removed");
        // Some node must have a claim at every moment, even if this one dies on the way.
        let changes = changing_calls(&cluster);
        assert!(changes.len() > 1 && changes[0].contains("LATEST"), "{changes:#?}");
        assert!(!changes[1..].iter().any(|call| call.contains("LATEST")), "{changes:#?}");
        cluster.act("pg02", "monitor").with(8);
        follows(&cluster, "pg02", "pg01");
        follows(&cluster, "pg02", "pg03");
        settle(&cluster, "pg02", "1 of pg01,pg03 on timeline 3");
        Ok(())
    });
}

/// Clients wait during a switchover, and Pacemaker does not promote that member anyway.
#[test]
fn a_switchover_does_not_wait_for_a_member_that_is_banned_from_the_promoted_role() {
    let cluster = three();
    cluster.ban("pg03");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.attribute("pg03", "Postgresql-status").as_deref(), Some("HS:quorum"));
    cut_off_pg03(&cluster);
    cluster.sql("pg01", "create table acknowledged as select 1 as n");
    cluster.forget_calls();
    cluster.act("pg01", "demote").with(0).never_logged("agent.demote.unproven");
    assert_eq!(changing_calls(&cluster), [""; 0]);
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select n from acknowledged"), "1");
}

#[test]
fn a_member_that_was_promoted_by_hand_is_not_taken_for_promoted() {
    let cluster = three();
    cluster.sql("pg02", "select pg_promote()");
    cluster.crash("pg01");
    cluster.act("pg02", "promote").with(1).reason_says("did not promote this server");
    let claim = cluster.attribute("pg02", "Postgresql-data-status");
    assert_eq!(claim.as_deref(), Some("STREAMING|QUORUM"));
}

/// ClusterLabs/PAF#225: after all servers had crashed, they looked equally advanced, and one without the last commits
/// was promoted.
#[test]
fn after_all_nodes_restarted_claims_decide_and_members_are_elected() {
    let cluster = three();
    lost_with_pg03_behind(&cluster);
    cluster.crash("pg02");
    cluster.crash("pg03");
    cluster.forget_transient_attributes();
    cluster.act("pg03", "start").with(0);
    assert_eq!(cluster.attribute("pg03", "master-Postgresql").as_deref(), Some("-INFINITY"));
    cluster.act("pg02", "start").with(0).logged("agent.election.ask");
    cluster.scores("pg02", "100");
    cluster.scores("pg03", "10");
    cluster.act("pg01", "start").with(0);
    assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("50"));
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", "select count(*) from acknowledged"), "1000");
    assert_eq!(cluster.attribute("pg01", "Postgresql-quorum"), None);
}

#[test]
fn the_mode_changes_while_the_cluster_runs() {
    let mut cluster = three();
    let mut switch = |mode: &str, names: &[&str], words: [[&str; 2]; 2]| {
        cluster.parameters.insert("rep_mode", mode.to_owned());
        for node in ["pg02", "pg03"] {
            cluster.act(node, "monitor").with(0);
            cluster.streams("pg01", node);
        }
        eventually(mode, || {
            cluster.act("pg01", "monitor").with(8);
            let value = |node, name| cluster.attribute(node, name).unwrap_or_default();
            ["pg02", "pg03"].iter().zip(words).all(|(node, [status, score])| {
                value(node, "Postgresql-status") == status
                    && value(node, "master-Postgresql") == score
            }) && names.contains(&cluster.sql("pg01", "show synchronous_standby_names").as_str())
        });
        cluster.sql("pg01", &format!("create table in_{mode}_{} ()", names[0].len()));
        cluster.attribute("pg01", "Postgresql-quorum")
    };
    let quorum = [["HS:quorum", "100"]; 2];
    let any = "ANY 1 (\"pg02\",\"pg03\")";
    let claim = Some("1 of pg02,pg03 on timeline 2".to_owned());
    let sync = [["HS:sync", "100"], ["HS:potential", "-INFINITY"]];
    assert_eq!(switch("sync", &["\"pg02\""], sync), None);
    assert_eq!(switch("quorum", &[any], quorum), claim);
    assert_eq!(switch("async", &[""], [["HS:async", "100"]; 2]), None);
    cluster.sql("pg01", "drop table in_quorum_21");
    let mut again = |mode: &str, names: &str| {
        cluster.parameters.insert("rep_mode", mode.to_owned());
        eventually(mode, || {
            cluster.act("pg01", "monitor").with(8);
            equal(cluster.answer("pg01", "show synchronous_standby_names"), names)
        });
    };
    again("quorum", any);
    settle(&cluster, "pg01", "1 of pg02,pg03 on timeline 2");
    attributes(&cluster, "pg03", "HS:quorum", "STREAMING|QUORUM", "100");
}

#[test]
fn a_strict_quorum_blocks_writes_until_enough_standbys_are_back() {
    let mut cluster = three();
    cluster.parameters.insert("strict", "true".to_owned());
    cluster.parameters.insert("quorum_standbys", "2".to_owned());
    settle(&cluster, "pg01", "2 of pg02,pg03 on timeline 2");
    cluster.crash("pg03");
    cluster.act("pg01", "monitor").with(8);
    let names = cluster.sql("pg01", "show synchronous_standby_names");
    assert_eq!(names, "ANY 2 (\"pg02\",\"pg03\")");
    assert_eq!(cluster.attribute("pg03", "master-Postgresql").as_deref(), Some("100"));
    let mut write = cluster.waiting_commit("pg01", "create table blocked ()");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(write.try_wait().expect("psql"), None, "one standby is not enough");
    cluster.restart("pg03");
    eventually("the write ends", || write.try_wait().expect("psql").is_some());
}
