//! Asynchronous replication: no commit waits for a standby, and a planned failover still loses none.

use nix::sys::signal::{Signal, kill};
use pgcm_testing::{blocking::eventually, equal};

use super::{
    action::{Ended, LONGER, timeout_ms},
    attributes,
    cluster::Cluster,
    follows,
    quorum::cut_off_pg03,
    window::until_in_time,
};

const WRITE: &str = "create table written as select generate_series(1, 1000) as n";
const COUNT: &str = "select count(*) from written";

/// pg01 is the primary. The others are its asynchronous standbys.
fn with_standbys(standbys: &[&str]) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.parameters.insert("rep_mode", "async".to_owned());
    cluster.start_primary();
    for node in standbys {
        cluster.add(node);
    }
    for node in standbys {
        cluster.settle("pg01", node);
        // It makes the slots through which others can stream from it.
        cluster.act(node, "monitor").with(0);
        cluster.streams("pg01", node);
    }
    cluster
}

/// Stops all standbys from receiving anything more from pg01, which then writes.
fn write_alone(cluster: &Cluster) {
    cluster.disconnect_standbys("pg01");
    eventually("no standby streams", || {
        equal(cluster.answer("pg01", "select count(*) from pg_stat_replication"), "0")
    });
    cluster.sql("pg01", WRITE);
}

#[test]
fn a_planned_failover_proves_that_every_standby_has_everything() {
    until_in_time(|| {
        let cluster = with_standbys(&["pg02", "pg03"]);
        for node in ["pg02", "pg03"] {
            attributes(&cluster, node, "HS:async", "STREAMING|ASYNC", "100");
        }
        cluster.sql("pg01", WRITE);
        cluster.move_to("pg03");
        let demoted = cluster.act("pg01", "demote").with(0);
        demoted.proved_both_in_time()?;
        assert_eq!(cluster.attribute("pg01", "Postgresql-shutdown-lsn"), None);
        cluster.act("pg03", "promote").with(0);
        assert_eq!(cluster.sql("pg03", COUNT), "1000");
        cluster.act("pg03", "monitor").with(8);
        cluster.follows_in_sync("pg03", "pg01");
        attributes(&cluster, "pg01", "HS:async", "STREAMING|ASYNC", "100");
        Ok(())
    });
}

#[test]
fn a_standby_gets_what_others_hold_before_it_is_promoted() {
    let cluster = with_standbys(&["pg02", "pg03"]);
    cut_off_pg03(&cluster);
    cluster.sql("pg01", WRITE);
    let demoted = cluster.act("pg01", "demote").with(0);
    demoted.never_logged("agent.demote.undo");
    let mark = cluster.attribute("pg01", "Postgresql-shutdown-lsn");
    assert!(mark.is_some(), "{}", demoted.stderr);
    cluster.act("pg03", "promote").with(0).logged("agent.election.caught_up");
    assert_eq!(cluster.sql("pg03", COUNT), "1000");
    cluster.act("pg03", "monitor").with(8);
    assert_eq!(cluster.attribute("pg01", "Postgresql-shutdown-lsn"), None);
    follows(&cluster, "pg03", "pg02");
}

#[test]
fn what_only_the_old_primary_has_is_not_left_behind() {
    let cluster = with_standbys(&["pg02", "pg03"]);
    write_alone(&cluster);
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(1).reason_says("but pg01 stopped at");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
    cluster.accept_replication("pg01");
    // It may also have reconnected by itself before the election.
    cluster.act("pg03", "promote").with(0);
    assert_eq!(cluster.sql("pg03", COUNT), "1000");
}

#[test]
fn a_primary_whose_only_standby_is_behind_stays_the_primary() {
    let cluster = with_standbys(&["pg02"]);
    write_alone(&cluster);
    cluster.act("pg01", "demote").with(0).logged("agent.demote.undo");
    attributes(&cluster, "pg02", "HS:async", "DISCONNECT", "-INFINITY");
    assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("1000"));
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", COUNT), "1000");
    cluster.accept_replication("pg01");
    cluster.settle("pg01", "pg02");
    assert_eq!(cluster.attribute("pg02", "Postgresql-status").as_deref(), Some("HS:async"));
}

/// How a primary is demoted without a shutdown checkpoint. Then nobody can prove that a standby has everything.
type End = fn(&Cluster) -> Ended;

const UNCLEAN_ENDS: [(&str, End); 2] =
    [("crash", demote_after_a_crash), ("frozen checkpointer", demote_with_a_frozen_checkpointer)];

fn demote_after_a_crash(cluster: &Cluster) -> Ended {
    cluster.crash("pg01");
    cluster.act("pg01", "demote")
}

fn demote_with_a_frozen_checkpointer(cluster: &Cluster) -> Ended {
    let pid = cluster.process("pg01", "checkpointer");
    kill(pid, Signal::SIGSTOP).expect("stopped");
    let timeout = ("OCF_RESKEY_CRM_meta_timeout", &*timeout_ms(LONGER));
    let demote = cluster.begin("pg01", "demote", &[timeout]);
    demote.logs("agent.shutdown.escalate");
    // The agent does the same later, but would then have little time for the rest.
    let _ = kill(pid, Signal::SIGKILL);
    demote.end()
}

#[test]
fn a_primary_that_ends_uncleanly_during_a_planned_failover_stays_the_primary() {
    for (way, end) in UNCLEAN_ENDS {
        let cluster = with_standbys(&["pg02", "pg03"]);
        write_alone(&cluster);
        cluster.move_to("pg02");
        let demoted = end(&cluster).with(0);
        assert!(demoted.stderr.contains("agent.demote.keep"), "{way}: {}", demoted.stderr);
        for node in ["pg02", "pg03"] {
            attributes(&cluster, node, "HS:async", "DISCONNECT", "-INFINITY");
        }
        assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("1000"));
        cluster.act("pg01", "promote").with(0);
        assert_eq!(cluster.sql("pg01", COUNT), "1000", "{way}");
    }
}
