//! A busy server is not a dead one.

use std::{
    process::{Child, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    PROBE,
    action::SHORT,
    cluster::{Cluster, address, bindir, command, text},
    sessions::take_slots,
};

/// Runs two monitors of the primary while `pid` is stopped.
fn monitors_while_stopped(cluster: &Cluster, pid: Pid) {
    kill(pid, Signal::SIGSTOP).expect("stopped");
    for _ in 0..2 {
        let took = cluster.act_within("pg01", "monitor", SHORT).with(8).took;
        goal(
            "a monitor with a timeout of 10 s, while a process of Postgres hangs",
            took,
            Duration::from_secs(9),
        );
    }
    kill(pid, Signal::SIGCONT).expect("continued");
}

#[test]
fn a_primary_out_of_ordinary_slots_still_lets_go_of_a_lost_standby() {
    let cluster = Cluster::pair();
    cluster.sql("pg01", "create role app login");
    let _sessions = take_slots(&cluster, "app");
    let refused = cluster.psql("pg01", "select 1").args(["-U", "app"]).output().expect("psql");
    assert!(!refused.status.success(), "an ordinary slot is free");
    cluster.lose_standby("pg02");
    cluster.act("pg01", "monitor").with(8).never_logged("agent.monitor.busy");
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
}

#[test]
fn a_stopped_backend_with_a_lock_demotes_nobody_and_stops_no_duty() {
    let cluster = Cluster::pair();
    cluster.sql("pg01", "create table t as select 1 as n");
    let mut holder = cluster.psql("pg01", "begin; lock table t; select pg_sleep(86400)");
    let mut holder = holder.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("psql");
    let find = "select max(pid) from pg_locks where relation = 't'::regclass and granted";
    eventually("the lock is held", || !cluster.sql("pg01", find).is_empty());
    let pid = cluster.select_pid("pg01", find);
    kill(pid, Signal::SIGSTOP).expect("stopped");
    cluster.act("pg01", "monitor").with(8);
    cluster.lose_standby("pg02");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
    kill(pid, Signal::SIGCONT).expect("continued");
    holder.kill().expect("killed");
    holder.wait().expect("ended");
}

#[test]
fn a_checkpointer_or_walwriter_that_hangs_demotes_nobody() {
    let cluster = Cluster::pair();
    for backend_type in ["checkpointer", "walwriter", "background writer"] {
        monitors_while_stopped(&cluster, cluster.process("pg01", backend_type));
    }
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("100"));
}

#[test]
fn a_postmaster_that_hangs_demotes_nobody() {
    let cluster = Cluster::pair();
    let pid = Pid::from_raw(cluster.pid("pg01").expect("a postmaster"));
    monitors_while_stopped(&cluster, pid);
    cluster.act("pg01", "monitor").with(8);
}

#[test]
fn a_busy_primary_is_not_demoted() {
    let cluster = Cluster::pair();
    let sessions = take_slots(&cluster, "postgres");
    cluster.act("pg01", "monitor").with(8).logged("agent.monitor.busy");
    drop(sessions);
    cluster.signal("pg01", Signal::SIGSTOP);
    let timeout = Duration::from_secs(4);
    let took = cluster.act_within("pg01", "monitor", timeout).with(8).took;
    goal("a monitor with a timeout of 4 s, while the postmaster hangs", took, timeout);
    cluster.signal("pg01", Signal::SIGCONT);
    cluster.act("pg01", "monitor").with(8);
}

#[test]
fn a_busy_standby_is_not_taken_for_a_primary() {
    let cluster = Cluster::pair();
    cluster.signal("pg02", Signal::SIGSTOP);
    cluster.act_with("pg02", "monitor", PROBE).with(0);
    cluster.act("pg02", "monitor").with(0);
    cluster.signal("pg02", Signal::SIGCONT);
    cluster.act("pg02", "monitor").with(0);
}

/// Takes every free connection for replication of pg01, as backups and other receivers of WAL do.
fn take_walsenders(cluster: &Cluster) -> Vec<Child> {
    let port = cluster.sql("pg01", "show port");
    let source = format!("host={} port={port} user=postgres replication=true", address("pg01"));
    let all = "select count(*) = current_setting('max_wal_senders')::int from pg_stat_activity \
               where backend_type = 'walsender'";
    let mut taken = Vec::new();
    eventually("no connection for replication is free", || {
        // It waits for commands, and keeps its connection meanwhile.
        let mut psql = command(&text(&bindir().join("psql")));
        psql.args(["-XAtq", &source]).stdin(Stdio::piped()).stderr(Stdio::null());
        taken.push(psql.spawn().expect("psql"));
        equal(cluster.answer("pg01", all), "t")
    });
    taken
}

/// sorintlab/stolon#351: the keeper itself needed such a connection, and could not see the state of its server.
#[test]
fn a_primary_without_a_free_connection_for_replication_continues_until_its_standby_is_back() {
    let cluster = Cluster::pair();
    cluster.lose_standby("pg02");
    let mut taken = take_walsenders(&cluster);
    cluster.act("pg01", "monitor").with(8);
    cluster.sql("pg01", "create table t as select 1 as n");
    cluster.act("pg02", "start").with(0);
    for _ in 0..3 {
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg02", "monitor").with(0);
    }
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
    for psql in &mut taken {
        psql.kill().expect("killed");
        psql.wait().expect("ended");
    }
    cluster.follows_in_sync("pg01", "pg02");
}
