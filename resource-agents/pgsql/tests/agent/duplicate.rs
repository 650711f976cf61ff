//! A copy of a standby's machine streams under the name of that standby.

use std::{
    fs,
    time::{Duration, Instant},
};

use pgcm_testing::{blocking::eventually, equal};

use super::{
    action::REGULAR,
    attributes,
    cluster::{Cluster, address, bindir, command, text},
    process::Process,
    window::{Missed, until_in_time},
};

/// A receiver of WAL that confirms what it has, as the standby `name`.
fn copy(cluster: &Cluster, name: &str) -> Process {
    let dir = cluster.path("copy");
    fs::create_dir_all(&dir).expect("created");
    let port = cluster.sql("pg01", "show port");
    let source =
        format!("host={} port={port} user=postgres application_name={name}", address("pg01"));
    let mut receiver = command(&text(&bindir().join("pg_receivewal")));
    receiver.args(["-D", &text(&dir), "--synchronous", "-d", &source]);
    let copy = Process::start(&mut receiver);
    eventually("the copy streams too", || equal(cluster.streaming("pg01", name), 2));
    copy
}

#[test]
fn of_two_standbys_with_one_name_neither_counts() {
    for mode in ["sync", "quorum"] {
        let mut cluster = Cluster::new();
        cluster.parameters.insert("rep_mode", mode.to_owned());
        cluster.start_pair();
        let names = || cluster.sql("pg01", "show synchronous_standby_names");
        let before = names();

        let copy = copy(&cluster, "pg02");
        let monitored = cluster.act("pg01", "monitor").with(8);
        monitored.logged("agent.replication.duplicate");
        monitored.logged("127.0.0.1, 127.0.0.1");
        let score = cluster.attribute("pg02", "master-Postgresql");
        assert_eq!((names().as_str(), score.as_deref()), ("", Some("-INFINITY")), "{mode}");
        let data = cluster.attribute("pg02", "Postgresql-data-status");
        assert_eq!(data.as_deref(), Some("DISCONNECT"), "{mode}");
        assert_eq!(cluster.attribute("pg01", "Postgresql-quorum"), None);

        // Another standby takes its place.
        cluster.add("pg03");
        cluster.follows_in_sync("pg01", "pg03");
        assert!(names().contains("pg03") && !names().contains("pg02"), "{}", names());

        drop(copy);
        cluster.crash("pg03");
        cluster.settle("pg01", "pg02");
        assert_eq!(names(), before);
    }
}

/// A standby that connects again can leave its old connection behind for a moment.
#[test]
fn a_second_connection_that_ends_soon_changes_nothing() {
    until_in_time(|| {
        let cluster = Cluster::pair();
        let connected = Instant::now();
        let copy = copy(&cluster, "pg02");
        let tools = cluster.hold_tools();
        cluster.forget_calls();
        let monitor = cluster.begin("pg01", "monitor", &[REGULAR]);
        // It reads the CIB after it has asked the server.
        eventually("the monitor has seen both connections", || !cluster.calls().is_empty());
        if connected.elapsed() >= Duration::from_millis(1500) {
            return Err(Missed("the second connection was not new any more"));
        }
        drop(copy);
        cluster.streams("pg01", "pg02");
        drop(tools);
        monitor.end().with(8).never_logged("agent.replication");
        attributes(&cluster, "pg02", "HS:sync", "STREAMING|SYNC", "100");
        assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
        Ok(())
    });
}
