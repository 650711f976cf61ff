//! A slow machine is not a broken one: an action leaves work for the next one, and slow answers count.

use std::{fs, time::Duration};

use nix::sys::signal::Signal;
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    PROBE,
    action::{REGULAR, SHORT},
    attributes,
    cluster::Cluster,
    follows,
};

/// Each call of Pacemaker's tools takes this many seconds longer from now on.
fn slow_tools(cluster: &Cluster, seconds: &str) {
    fs::write(cluster.path("slow-tools"), seconds).expect("written");
}

#[test]
fn monitors_share_the_work_after_a_promotion_if_one_has_too_little_time() {
    let cluster = Cluster::pair();
    // This creates the slot that pg01 needs there.
    cluster.act("pg02", "monitor").with(0);
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.streams("pg02", "pg01");
    slow_tools(&cluster, "1");
    // The work needs more than ten calls, one after the other. A slow machine gets no more time here.
    let timeout = [REGULAR, ("OCF_RESKEY_CRM_meta_timeout", "10000")];
    let first = cluster.act_with("pg02", "monitor", &timeout).with(8);
    first.logged("agent.monitor.duties");
    goal("a monitor with a timeout of 10 s, and slow tools", first.took, Duration::from_secs(8));
    assert_ne!(cluster.value("pg01", "Postgresql-status"), "HS:sync", "work is left");
    eventually("later monitors finish the work", || {
        cluster.act_within("pg02", "monitor", SHORT).with(8);
        equal(cluster.value("pg01", "Postgresql-status"), "HS:sync")
    });
    attributes(&cluster, "pg02", "PRI", "LATEST", "1000");
    attributes(&cluster, "pg01", "HS:sync", "STREAMING|SYNC", "100");
}

#[test]
fn slow_answers_of_other_nodes_confirm_the_claims() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    slow_tools(&cluster, "2.5");
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select pg_is_in_recovery()"), "f");
}

#[test]
fn a_fast_primary_accepts_the_answer_of_a_slow_node() {
    let cluster = Cluster::pair();
    cluster.lose_standby("pg02");
    fs::write(cluster.path("slow-peers"), "4").expect("written");
    cluster.lets_go();
}

#[test]
fn a_primary_does_not_wait_for_the_answer_of_a_node_that_has_left() {
    let cluster = Cluster::pair();
    cluster.remove_node("pg03");
    cluster.lose_standby("pg02");
    fs::write(cluster.path("slow-peers"), "86400").expect("written");
    cluster.forget_calls();
    let monitor = cluster.begin("pg01", "monitor", &[REGULAR]);
    eventually("the claim is revoked", || {
        equal(cluster.value("pg02", "Postgresql-data-status"), "DISCONNECT")
    });
    eventually("pg02 is asked", || {
        cluster.calls().iter().any(|call| call.contains("--query --node pg02"))
    });
    let tools = cluster.hold_tools();
    cluster.leaves("pg02", "down");
    drop(tools);
    monitor.end().with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
}

#[test]
fn monitors_share_the_work_of_making_claims_durable() {
    let cluster = Cluster::pair();
    cluster.lose_standby("pg02");
    cluster.leaves("pg02", "down");
    slow_tools(&cluster, "1");
    // One monitor has time for seven calls at most, and the work needs nine.
    let timeout = [REGULAR, ("OCF_RESKEY_CRM_meta_timeout", "10000")];
    eventually("commits wait for no standby", || {
        cluster.act_with("pg01", "monitor", &timeout).with(8);
        equal(cluster.sql("pg01", "show synchronous_standby_names"), "")
    });
}

#[test]
fn a_standby_does_not_fail_because_a_tool_of_pacemaker_hangs() {
    let cluster = Cluster::pair();
    cluster.crash("pg01");
    cluster.set_attribute("pg01", "Postgresql-status", "STOP");
    cluster.set_attribute("pg02", "master-Postgresql", "-INFINITY");
    fs::write(cluster.path("bin/attrd_updater"), "#!/bin/sh\nexec sleep 86400\n").expect("written");
    cluster.act_within("pg02", "monitor", SHORT).with(0).logged("agent.monitor.duties");
}

#[test]
fn a_silent_standby_is_no_primary_even_if_its_control_file_cannot_be_read_in_time() {
    let cluster = Cluster::pair();
    let programs = cluster.programs_with("pg_controldata", "exec sleep 86400");
    let env = [PROBE[0], ("OCF_RESKEY_bindir", &programs), ("OCF_RESKEY_CRM_meta_timeout", "6000")];
    for (node, code) in [("pg02", 0), ("pg01", 8)] {
        fs::write(cluster.data(node).join("standby.signal"), "").expect("written");
        cluster.signal(node, Signal::SIGSTOP);
        let ended = cluster.act_with(node, "monitor", &env);
        cluster.signal(node, Signal::SIGCONT);
        ended.with(code).logged("agent.files.fail");
    }
}

#[test]
fn a_demotion_waits_for_programs_of_postgres_that_are_slow() {
    for program in ["pg_controldata", "postgres"] {
        let cluster = Cluster::pair();
        let programs = cluster.programs_with(program, "sleep 5.5; exec $REAL \"$@\"");
        cluster.act_with("pg01", "demote", &[("OCF_RESKEY_bindir", &programs)]).with(0);
        cluster.act("pg02", "promote").with(0);
        follows(&cluster, "pg02", "pg01");
    }
}

/// Pacemaker may wait for this monitor before it promotes the other node.
#[test]
fn the_first_monitor_after_a_demotion_asks_nobody_even_if_it_begins_late() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    std::thread::sleep(Duration::from_millis(1100));
    cluster.forget_calls();
    cluster.act("pg01", "monitor").with(0);
    assert_eq!(cluster.calls(), [""; 0]);
    eventually("later monitors do their work", || {
        cluster.act("pg01", "monitor").with(0);
        !cluster.calls().is_empty()
    });
}

/// The kernel shows no arguments while a process changes its program. Here that moment lasts for seconds.
#[test]
fn a_slow_server_is_awaited_while_its_arguments_cannot_be_seen() {
    let cluster = Cluster::pair();
    let hidden = "export LINE=\"$REAL $*\"; exec sh -c 'sleep 6; exec $LINE'";
    let programs = cluster.programs_with("postgres", hidden);
    cluster.act_with("pg01", "demote", &[("OCF_RESKEY_bindir", &programs)]).with(0);
    cluster.act("pg02", "promote").with(0);
    follows(&cluster, "pg02", "pg01");
}
