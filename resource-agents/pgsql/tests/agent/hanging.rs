//! Postgres waits for the receivers of its WAL, and for new clients, before it ends. One that hangs must not hold up an
//! action.

use std::{fs, io::Read, net::TcpStream, process::Command, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    cluster::{Cluster, address, bindir, command, text},
    process::Process,
    slots::cluster_of,
    window::until_in_time,
};

/// Starts a receiver of WAL with the given name, and stops it once it has everything from `node`.
fn hanging(cluster: &Cluster, node: &str, name: &str, mut receiver: Command) -> Process {
    let receiver = Process::start(&mut receiver);
    eventually(&format!("{name} streams"), || equal(cluster.streaming(node, name), 1));
    kill(Pid::from_raw(receiver.id()), Signal::SIGSTOP).expect("stopped");
    receiver
}

/// A pair whose primary has a commit that its logical consumer has not confirmed.
fn with_a_hanging_consumer() -> (Cluster, Process) {
    let cluster = cluster_of(&["pg02"], &[], "wal_level = logical\n");
    cluster.sql("pg01", "select pg_create_logical_replication_slot('cdc', 'test_decoding')");
    let consumer = cluster.consumer("pg01", "cdc", &cluster.path("changes"));
    let consumer = hanging(&cluster, "pg01", "pg_recvlogical", consumer);
    cluster.sql("pg01", "create table t as select 1 as n");
    (cluster, consumer)
}

/// Debezium with an old driver answers, but never confirms anything. For the server that is the same.
#[test]
fn a_switchover_does_not_wait_for_a_logical_consumer_that_hangs() {
    until_in_time(|| {
        let (cluster, _consumer) = with_a_hanging_consumer();
        let demoted = cluster.act("pg01", "demote").with(0);
        demoted.listed_in_time()?;
        demoted
            .logged("agent.demote.leave")
            .logged("agent.demote.proven")
            .never_logged("agent.shutdown.escalate");
        goal("demote while a logical consumer hangs", demoted.took, Duration::from_secs(3));
        cluster.act("pg02", "promote").with(0);
        assert_eq!(cluster.sql("pg02", "select n from t"), "1");
        Ok(())
    });
}

#[test]
fn a_switchover_ends_a_consumer_that_hangs_even_if_the_primary_lists_no_receivers() {
    let (cluster, _consumer) = with_a_hanging_consumer();
    fs::remove_file(cluster.socket("pg01")).expect("removed");
    let demoted = cluster.act("pg01", "demote").with(0);
    demoted
        .logged("agent.demote.unlisted")
        .logged("agent.demote.leave")
        .never_logged("agent.shutdown.escalate");
    goal("demote without a list of receivers", demoted.took, Duration::from_secs(10));
}

#[test]
fn a_standby_stops_although_a_receiver_of_its_wal_hangs() {
    let cluster = Cluster::pair();
    let dir = cluster.path("archive");
    fs::create_dir(&dir).expect("created");
    let source = format!("host={} port={} user=postgres", address("pg02"), cluster.port);
    let mut receiver = command(&text(&bindir().join("pg_receivewal")));
    receiver.args(["-D", &text(&dir), "-d", &source]);
    let _receiver = hanging(&cluster, "pg02", "pg_receivewal", receiver);
    cluster.sql("pg01", "create table t as select 1 as n");
    let stopped = cluster.act("pg02", "stop").with(0);
    stopped.logged("agent.stop.leave").never_logged("agent.shutdown.escalate");
    // The primary may take 5 s to stop waiting for this standby.
    goal(
        "stop of a standby while a receiver of its WAL hangs",
        stopped.took,
        Duration::from_secs(15),
    );
}

#[test]
fn a_shutdown_does_not_wait_for_a_client_that_connects_meanwhile_and_sends_nothing() {
    let cluster = Cluster::pair();
    for (node, action) in [("pg01", "demote"), ("pg02", "stop")] {
        cluster.alter_system(node, "authentication_timeout = '10min'");
        let find = "select pid from pg_stat_activity where backend_type = 'background writer'";
        // The shutdown cannot end before this process.
        let writer = Pid::from_raw(cluster.sql(node, find).parse().expect("a pid"));
        kill(writer, Signal::SIGSTOP).expect("stopped");
        let running = cluster.begin(node, action, &[]);
        eventually("the shutdown has begun", || cluster.answer(node, "select 1") != "1");
        let mut silent = TcpStream::connect((address(node), cluster.port)).expect("connected");
        running.logs("agent.shutdown.disconnect");
        assert_eq!(silent.read(&mut [0]).expect("closed"), 0);
        kill(writer, Signal::SIGCONT).expect("continued");
        running
            .end()
            .with(0)
            .never_logged("agent.shutdown.escalate")
            .never_logged("agent.demote.unclean");
    }
}
