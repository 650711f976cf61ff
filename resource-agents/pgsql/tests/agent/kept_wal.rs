//! A shutdown keeps the WAL that a rewind needs, and does no harm by that.

use std::fs;

use nix::sys::signal::Signal;

use super::{
    action::{LONGER, timeout_ms},
    cluster::{Cluster, run_program, text},
    rejoin::{diverge, rejoins},
};

/// `pg_rewind` reads from the last checkpoint that both nodes have. The slot of pg02 keeps only later WAL.
#[test]
fn the_shutdown_of_a_primary_that_is_cut_off_leaves_the_wal_for_its_rewind() {
    for is_demoted in [false, true] {
        let mut cluster = Cluster::new();
        cluster.parameters.insert("rewind", "true".to_owned());
        cluster.configure("pg01", "wal_keep_size = 0");
        cluster.start_pair();
        for _ in 0..2 {
            cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
        }
        cluster.sql("pg01", "create table on_both as select 1");
        let cluster = diverge(cluster, is_demoted);
        // Whoever starts the server with this file next must get the operator's setting.
        let main = fs::read_to_string(cluster.data("pg01").join("pgcm-main.conf")).expect("read");
        assert!(!main.lines().any(|line| line.starts_with("wal_keep_size")), "{main}");
        cluster.act("pg01", "start").with(0);
        rejoins(&cluster);
        assert_eq!(cluster.sql("pg01", "show wal_keep_size"), "0");
    }
}

/// The reload that keeps the WAL also applies every edit that nobody has reloaded yet.
#[test]
fn a_shutdown_acknowledges_no_waiting_commit_because_of_a_setting_that_was_not_reloaded() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    let mut commit = cluster.waiting_commit("pg01", "create table only_here as select 1");
    cluster.sql("pg01", "alter system set synchronous_standby_names = ''");
    // The postmaster gets the request to shut down, but reacts only after the checkpointer has had its time.
    cluster.signal("pg01", Signal::SIGSTOP);
    let timeout = ("OCF_RESKEY_CRM_meta_timeout", &*timeout_ms(LONGER));
    let stop = cluster.begin("pg01", "stop", &[timeout]);
    stop.logs("agent.shutdown.escalate");
    cluster.signal("pg01", Signal::SIGCONT);
    stop.end().with(0);
    assert!(!commit.wait().expect("psql ends").success());
}

/// A pipe without a reader blocks a writer as a frozen file system does.
#[test]
fn a_disk_that_hangs_does_not_keep_the_request_to_shut_down_from_the_server() {
    let cluster = Cluster::new();
    cluster.start_primary();
    let main = cluster.data("pg01").join("pgcm-main.conf");
    fs::remove_file(&main).expect("removed");
    run_program("mkfifo", &["--mode=666", &text(&main)]);
    cluster.act("pg01", "stop").with(0).logged("agent.shutdown.unkept");
    assert_eq!(cluster.pid("pg01"), None);
}
