//! Which standby the primary waits for, and what the CIB says before it stops waiting.

use std::{
    fs,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use pgcm_testing::{blocking::eventually, equal};

use super::{
    PROBE,
    action::{REGULAR, Running},
    attributes,
    cluster::Cluster,
    follows,
    window::{Missed, until_in_time},
};

#[test]
fn a_virgin_cluster_gets_its_first_primary_and_a_synchronous_standby() {
    let cluster = Cluster::new();
    cluster.act_with("pg01", "monitor", PROBE).with(7);
    cluster.act("pg01", "start").with(0);
    cluster.act_with("pg01", "monitor", PROBE).with(0);
    attributes(&cluster, "pg01", "HS:alone", "LATEST", "1000");
    cluster.act("pg01", "promote").with(0);
    cluster.act_with("pg01", "monitor", PROBE).with(8);
    cluster.act("pg01", "monitor").with(8);
    attributes(&cluster, "pg01", "PRI", "LATEST", "1000");
    let baseline = cluster.attribute("pg01", "Postgresql-master-baseline").expect("set");
    assert!(baseline.len() == 16 && baseline.chars().all(|c| c.is_ascii_hexdigit()), "{baseline}");

    cluster.add("pg02");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
    cluster.settle("pg01", "pg02");
    attributes(&cluster, "pg02", "HS:sync", "STREAMING|SYNC", "100");
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");

    cluster.add("pg03");
    follows(&cluster, "pg01", "pg03");
    cluster.act("pg01", "monitor").with(8);
    attributes(&cluster, "pg03", "HS:potential", "STREAMING|POTENTIAL", "-INFINITY");
    cluster.forget_calls();
    cluster.act("pg01", "monitor").with(8);
    let calls = cluster.calls();
    assert_eq!(calls.len(), 1, "a quiet monitor only reads the CIB: {calls:?}");
}

#[test]
fn without_quorum_the_primary_goes_on_waiting_for_a_lost_standby() {
    let cluster = Cluster::pair();
    cluster.lose_standby("pg02");
    fs::write(cluster.path("quorum"), "0").expect("written");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("100"));
    fs::remove_file(cluster.path("quorum")).expect("removed");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
}

#[test]
fn a_primary_that_loses_quorum_while_it_revokes_goes_on_waiting() {
    let cluster = Cluster::pair();
    cluster.lose_standby("pg02");
    fs::write(cluster.path("quorum-after-write"), "0").expect("written");
    cluster.act("pg01", "monitor").with(8);
    assert!(!cluster.path("quorum-after-write").exists(), "nothing was revoked");
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
    fs::remove_file(cluster.path("quorum")).expect("removed");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
}

#[test]
fn a_revocation_that_no_other_node_has_seen_does_not_count() {
    let cluster = Cluster::pair();
    let before = fs::read(cluster.path("cib.xml")).expect("there");
    cluster.lose_standby("pg02");
    fs::write(cluster.path("cib-of-pg03"), before).expect("written");
    fs::write(cluster.path("cib-of-pg02"), "").expect("written");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.attribute("pg02", "Postgresql-data-status").as_deref(), Some("DISCONNECT"));
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
    fs::remove_file(cluster.path("cib-of-pg03")).expect("removed");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
}

#[test]
fn a_lost_standby_is_unpromotable_in_the_cib_before_the_primary_stops_waiting() {
    let cluster = Cluster::pair();
    cluster.lose_standby("pg02");
    cluster.forget_calls();
    cluster.act("pg01", "monitor").with(8);
    let calls = cluster.calls();
    let at = |what: &str| {
        let found = calls.iter().position(|call| call.contains(what));
        found.unwrap_or_else(|| panic!("no call with {what}: {calls:#?}"))
    };
    let waits = |call: &String| call.contains("synchronous_standby_names = '\"pg02\"'");
    let revoked = at("master-Postgresql --update=-INFINITY --node pg02");
    let written = at("--update=DISCONNECT");
    let confirmed = calls.iter().skip(written + 1).position(|call| call.contains("--query"));
    assert!(waits(&calls[revoked]) && waits(&calls[written]), "{calls:#?}");
    assert!(waits(&calls[written + 1 + confirmed.expect("confirmed")]), "{calls:#?}");
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
    cluster.sql("pg01", "create table nobody_waits ()");
    attributes(&cluster, "pg02", "HS:sync", "DISCONNECT", "-INFINITY");
}

#[test]
fn of_two_nodes_the_primary_waits_until_the_lost_one_is_fenced() {
    let cluster = Cluster::pair();
    cluster.remove_node("pg03");
    cluster.lose_standby("pg02");
    // Both nodes have quorum, and the other one may be promoting its standby.
    cluster.leaves("pg02", "member");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
    cluster.leaves("pg02", "down");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
}

#[test]
fn a_strict_primary_blocks_rather_than_runs_alone() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("strict", "true".to_owned());
    cluster.lose_standby("pg02");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("100"));
}

/// Operators choose the next primary with a location constraint for the promoted role.
#[test]
fn the_standby_that_operators_want_is_synchronous_and_takes_over() {
    let constraints: [fn(&Cluster); 2] =
        [|cluster| cluster.ban("pg02"), |cluster| cluster.prefer("pg03")];
    for constrain in constraints {
        let cluster = Cluster::new();
        cluster.start_primary();
        for node in ["pg02", "pg03"] {
            cluster.add(node);
            let streams = format!("{node} streams");
            eventually(&streams, || equal(cluster.streaming("pg01", node), 1));
        }
        constrain(&cluster);
        cluster.settle("pg01", "pg03");
        attributes(&cluster, "pg02", "HS:potential", "STREAMING|POTENTIAL", "-INFINITY");
        cluster.sql("pg01", "create table acknowledged as select 1 as n");
        cluster.crash_and_stop("pg01");
        cluster.act("pg03", "promote").with(0);
        assert_eq!(cluster.sql("pg03", "select n from acknowledged"), "1");
        follows(&cluster, "pg03", "pg02");
    }
}

/// Pacemaker's attribute daemon can write an old score for a node if it missed the change.
#[test]
fn a_synchronous_standby_takes_a_lost_score_back_once_no_primary_is_there() {
    let cluster = Cluster::pair();
    let score = || cluster.attribute("pg02", "master-Postgresql");
    cluster.crash("pg01");
    cluster.set_attribute("pg02", "master-Postgresql", "-INFINITY");
    cluster.act("pg02", "monitor").with(0);
    assert_eq!(score().as_deref(), Some("-INFINITY"), "pg01 is still called the primary");
    // This is what the loss of its node does to a transient attribute.
    cluster.set_attribute("pg01", "Postgresql-status", "STOP");
    cluster.set_attribute("pg01", "Postgresql-shutdown-lsn", "9:0000000000000100");
    cluster.act("pg02", "monitor").with(0);
    assert_eq!(score().as_deref(), Some("-INFINITY"), "pg01 stopped with more");
    cluster.set_attribute("pg01", "Postgresql-shutdown-lsn", "1:0000000000000100");
    cluster.act("pg02", "monitor").with(0).logged("agent.election.reclaim");
    assert_eq!(score().as_deref(), Some("100"));
    cluster.act("pg02", "promote").with(0);
}

/// ClusterLabs/resource-agents#867: Postgres takes a name with a dot or a hyphen only in quotes, and commits did not
/// wait for such a node.
#[test]
fn a_standby_with_a_dns_name_is_synchronous_and_takes_over() {
    const NAME: &str = "pg03-db.example.net";
    let cluster = Cluster::new();
    let path = cluster.path("cib.xml");
    let cib = fs::read_to_string(&path).expect("a CIB");
    // In these tests the rest of a name after `pg0` is the ID of the node.
    let named = format!("id=\"3-db.example.net\" uname=\"{NAME}\"");
    fs::write(&path, cib.replace("id=\"3\" uname=\"pg03\"", &named)).expect("written");
    let here = [("OCF_RESKEY_CRM_meta_on_node", NAME), ("OCF_RESKEY_CRM_meta_interval", "3000")];
    cluster.start_primary();
    cluster.back_up("pg03", &["-N"]);
    cluster.own_configuration("pg03");
    cluster.act_with("pg03", "start", &here).with(0);
    cluster.settle("pg01", NAME);
    let names = cluster.sql("pg01", "show synchronous_standby_names");
    assert_eq!(names, format!("\"{NAME}\""));

    cluster.act("pg01", "demote").with(0).logged("agent.demote.proven");
    cluster.act_with("pg03", "promote", &here).with(0);
    cluster.act_with("pg03", "monitor", &here).with(8);
    eventually("pg01 streams from the new primary", || {
        cluster.act("pg01", "monitor").with(0);
        equal(cluster.streaming("pg03", "pg01"), 1)
    });
}

#[test]
fn a_standby_that_is_stopped_lets_the_primary_go_first() {
    until_in_time(|| {
        let cluster = Cluster::pair();
        let begun = Instant::now();
        let stop = cluster.begin("pg02", "stop", &[]);
        eventually("pg02 says that it goes", || {
            equal(cluster.value("pg02", "Postgresql-status"), "STOP")
        });
        cluster.act("pg01", "monitor").with(8);
        // The standby waits for 5 s, and its question takes time too.
        let is_late = begun.elapsed() >= Duration::from_secs(4);
        let ended = stop.end();
        if is_late {
            return Err(Missed("the monitor of the primary came too late"));
        }
        assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
        let when = |node: &str, what: &str| {
            let log = fs::read_to_string(cluster.path(&format!("{node}.log"))).expect("a log");
            let line = log.lines().rfind(|line| line.contains(what)).expect(what);
            line.split(" UTC").next().unwrap_or_default().to_owned()
        };
        let let_go = when("pg01", "\"synchronous_standby_names\" changed to \"\"");
        assert!(let_go <= when("pg02", "fast shutdown request"), "nobody waits for pg02 by then");
        ended.never_logged("agent.stop.awaited").never_logged("agent.stop.unrecorded");
        ended.with(0);
        cluster.sql("pg01", "create table nobody_waits ()");
        attributes(&cluster, "pg02", "STOP", "DISCONNECT", "");
        // If the primary keeps waiting for this standby, the standby does not wait too long.
        cluster.act("pg02", "start").with(0);
        cluster.settle("pg01", "pg02");
        cluster.act("pg02", "stop").with(0).logged("agent.stop.awaited");
        assert!(fs::exists(cluster.path("pg02-data")).expect("readable"));
        Ok(())
    });
}

/// pg02 is the synchronous standby, and pg03 a potential one.
fn two_standbys() -> Cluster {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    eventually("pg03 could become synchronous", || {
        cluster.act("pg03", "monitor").with(0);
        cluster.act("pg01", "monitor").with(8);
        equal(cluster.value("pg03", "Postgresql-status"), "HS:potential")
    });
    cluster
}

/// Begins to stop `node`, one of [`two_standbys`].
fn stop_one_of_two_standbys(node: &str) -> (Cluster, Running) {
    let cluster = two_standbys();
    let stop = cluster.begin(node, "stop", &[]);
    eventually("it says that it goes", || equal(cluster.value(node, "Postgresql-status"), "STOP"));
    (cluster, stop)
}

#[test]
fn the_stop_of_any_standby_waits_until_the_primary_has_recorded_it() {
    for (leaving, staying) in [("pg02", "pg03"), ("pg03", "pg02")] {
        until_in_time(|| {
            let (cluster, stop) = stop_one_of_two_standbys(leaving);
            if leaving == "pg03" {
                // Nothing else can keep its stop from ending now.
                eventually("its Postgres has ended", || {
                    !cluster.path("pg03-data/postmaster.pid").exists()
                });
            }
            let monitor = cluster.begin("pg01", "monitor", &[REGULAR]);
            let said = stop.end().with(0).stderr;
            if ["awaited", "unheard", "unseen", "unrecorded"]
                .iter()
                .any(|it| said.contains(&format!("agent.stop.{it}")))
            {
                return Err(Missed("the primary was too slow"));
            }
            attributes(&cluster, staying, "HS:sync", "STREAMING|SYNC", "100");
            assert_eq!(cluster.value(leaving, "Postgresql-data-status"), "DISCONNECT");
            monitor.end().with(8);
            Ok(())
        });
    }
}

#[test]
fn the_stop_of_a_standby_ends_although_the_primary_records_nothing() {
    for leaving in ["pg02", "pg03"] {
        until_in_time(|| {
            let (cluster, stop) = stop_one_of_two_standbys(leaving);
            if leaving == "pg02" {
                // As if the monitor of the primary hung after this step.
                cluster.alter_system("pg01", r#"synchronous_standby_names = '"pg03"'"#);
            }
            let ended = stop.end().with(0);
            if ["agent.stop.awaited", "agent.stop.unheard", "agent.stop.unseen"]
                .iter()
                .any(|it| ended.stderr.contains(it))
            {
                return Err(Missed("the primary was too slow"));
            }
            ended.logged("agent.stop.unrecorded");
            Ok(())
        });
    }
}

/// Stops the potential standby while the CIB still shows pg01 as the primary. Returns the log.
fn stop_without_a_primary(cluster: &Cluster) -> Result<String, Missed> {
    cluster.set_attribute("pg01", "Postgresql-status", "PRI");
    assert_eq!(cluster.value("pg01", "Postgresql-data-status"), "LATEST");
    let stopped = cluster.act("pg03", "stop").with(0);
    if stopped.stderr.lines().any(|it| it.contains("agent.stop.unseen") && it.contains(" within "))
    {
        return Err(Missed("the question to pg01 took too long"));
    }
    stopped.never_logged("agent.stop.unrecorded");
    Ok(stopped.stderr)
}

#[test]
fn the_stop_of_a_standby_does_not_wait_for_a_primary_that_has_failed() {
    until_in_time(|| {
        let cluster = two_standbys();
        cluster.signal("pg01", Signal::SIGQUIT);
        cluster.is_gone("pg01");
        let said = stop_without_a_primary(&cluster)?;
        assert!(said.contains("Connection refused"), "{said}");
        Ok(())
    });
}

#[test]
fn the_stop_of_a_standby_does_not_wait_for_a_primary_that_is_demoted() {
    until_in_time(|| {
        let cluster = two_standbys();
        cluster.act("pg01", "demote").with(0);
        cluster.act("pg01", "start").with(0);
        assert_eq!(cluster.sql("pg01", "select pg_is_in_recovery()"), "t");
        let said = stop_without_a_primary(&cluster)?;
        assert!(!said.contains("agent.stop.unseen"), "{said}");
        Ok(())
    });
}
