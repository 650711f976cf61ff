//! Recovery takes longer than Pacemaker lets an action run.

mod rewind;

use std::{fs, thread, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    PROBE,
    action::{REGULAR, SHORT},
    attributes,
    cluster::{Cluster, run_program, text},
    follows,
    gate::Gate,
    tail::remove_wal,
    window::{Missed, until_in_time},
};

#[track_caller]
fn is_held_back(cluster: &Cluster, node: &str, status: &str) {
    let value = |name: &str| cluster.attribute(node, name).unwrap_or_default();
    let told = [value("Postgresql-status"), value("master-Postgresql")];
    assert_eq!(told, [status, "-INFINITY"], "it runs, but may not be promoted");
}

/// pg01 was the primary and has crashed. Its recovery lasts until the gate is open.
fn crashed_with_a_long_recovery(cluster: &mut Cluster) -> Gate {
    // In the other modes the server does not ask the archive after a crash.
    cluster.parameters.insert("rep_mode", "async".to_owned());
    let gate = Gate::of(cluster);
    cluster.start_primary();
    cluster.sql("pg01", "create table t as select 1");
    // The server calls it before it replays anything. With a code above 125 the server ends.
    let restore = format!("{}; exit $(cat {})", gate.wait(), text(&gate.file));
    cluster.configure("pg01", &format!("restore_command = '{restore}'"));
    cluster.crash("pg01");
    gate
}

#[track_caller]
fn is_promoted_once_recovered(cluster: &Cluster, gate: &Gate) {
    let pid = cluster.pid("pg01");
    for _ in 0..3 {
        cluster.act("pg01", "monitor").with(0);
        is_held_back(cluster, "pg01", "HS:recovering");
    }
    gate.open("1");
    cluster.scores("pg01", "1000");
    assert_eq!(cluster.attribute("pg01", "Postgresql-status").as_deref(), Some("HS:alone"));
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", "select count(*) from t"), "1");
    assert_eq!(cluster.pid("pg01"), pid, "the same server recovered");
}

#[test]
fn a_recovery_that_is_longer_than_a_start_continues() {
    let mut cluster = Cluster::new();
    let gate = crashed_with_a_long_recovery(&mut cluster);
    let started = cluster.act_within("pg01", "start", SHORT).with(0);
    goal("start with a timeout of 10 s, while the recovery continues", started.took, SHORT);
    is_held_back(&cluster, "pg01", "HS:recovering");
    cluster.act_within("pg01", "start", SHORT).with(0);
    is_promoted_once_recovered(&cluster, &gate);
}

/// Leaves what a start leaves that waits for `status`.
fn waits_for(cluster: &Cluster, status: &str) {
    fs::create_dir_all(cluster.path("pg01-state")).expect("created");
    let file = cluster.path("pg01-state/pgcm-Postgresql.starting");
    fs::write(file, format!("{status}\n0\n")).expect("written");
    cluster.set_attribute("pg01", "Postgresql-status", status);
}

#[test]
fn a_start_that_was_interrupted_after_its_launch_continues() {
    let mut cluster = Cluster::new();
    let gate = crashed_with_a_long_recovery(&mut cluster);
    cluster.act_within("pg01", "start", SHORT).with(0);
    waits_for(&cluster, "HS:rewinding");
    is_promoted_once_recovered(&cluster, &gate);
}

#[test]
fn monitors_do_not_put_off_the_start_for_ever() {
    let cluster = Cluster::new();
    fs::write(cluster.path("bin/cibadmin"), "#!/bin/sh\nexit 102\n").expect("written");
    for status in ["HS:rewinding", "HS:archiving"] {
        waits_for(&cluster, status);
        for _ in 0..2 {
            cluster.act("pg01", "monitor").with(0).logged("agent.monitor.duties");
        }
        let put_off = text(&cluster.path("pg01-state/pgcm-Postgresql.put-off"));
        run_program("touch", &["-c", "-d", "6 minutes ago", &put_off]);
        cluster.act("pg01", "monitor").with(1).reason_says("could not be started");
        cluster.act("pg01", "stop").with(0);
    }
}

#[test]
fn a_recovery_that_is_longer_than_a_demote_continues() {
    let mut cluster = Cluster::new();
    let gate = crashed_with_a_long_recovery(&mut cluster);
    cluster.act_within("pg01", "demote", SHORT).with(0);
    is_promoted_once_recovered(&cluster, &gate);
}

#[test]
fn a_recovery_that_fails_after_its_start_fails_the_monitor_with_the_reason() {
    let mut cluster = Cluster::new();
    let gate = crashed_with_a_long_recovery(&mut cluster);
    cluster.act_within("pg01", "start", SHORT).with(0);
    gate.open("200");
    eventually("the server ends", || equal(cluster.act_with("pg01", "monitor", PROBE).code, 7));
    cluster.act("pg01", "monitor").with(1).reason_says("exited with exit code 200");
    cluster.act("pg01", "monitor").with(7);
}

/// pg01 has died. pg02 has more WAL than it can replay in the time of `promote`. Returns the process that replays it, and
/// that continues after SIGCONT.
fn promoted_with_a_long_replay() -> (Cluster, Pid) {
    let cluster = Cluster::pair();
    let startup = cluster.process("pg02", "startup");
    kill(startup, Signal::SIGSTOP).expect("stopped");
    cluster.sql("pg01", "create table t as select 1 as n");
    cluster.crash_and_stop("pg01");
    let promoted = cluster.act_within("pg02", "promote", SHORT).with(0);
    goal("promote with a timeout of 10 s, while the replay continues", promoted.took, SHORT);
    cluster.act("pg02", "monitor").with(8);
    cluster.act_with("pg02", "monitor", PROBE).with(8);
    assert_eq!(cluster.sql("pg02", "select pg_is_in_recovery()"), "t");
    (cluster, startup)
}

#[test]
fn a_promotion_that_is_longer_than_its_action_continues() {
    let (cluster, startup) = promoted_with_a_long_replay();
    let pid = cluster.pid("pg02");
    kill(startup, Signal::SIGCONT).expect("continued");
    eventually("a monitor finishes the promotion", || {
        cluster.act("pg02", "monitor").with(8);
        equal(cluster.value("pg02", "master-Postgresql"), "1000")
    });
    attributes(&cluster, "pg02", "PRI", "LATEST", "1000");
    assert_eq!(cluster.sql("pg02", "select n from t"), "1");
    assert_eq!(cluster.pid("pg02"), pid, "the same server was promoted");
}

#[test]
fn a_demote_ends_a_promotion_that_continues() {
    let (cluster, startup) = promoted_with_a_long_replay();
    let demote = cluster.begin("pg02", "demote", &[]);
    eventually("the shutdown has begun", || {
        let log = fs::read_to_string(cluster.path("pg02.log")).expect("a log");
        log.contains("fast shutdown request")
    });
    // A shutdown that has waited too long has killed it.
    let _ = kill(startup, Signal::SIGCONT);
    demote.end().with(0);
    // `demote` does not wait until the server accepts connections.
    cluster.act("pg02", "start").with(0);
    cluster.act("pg02", "monitor").with(0);
    assert_eq!(cluster.sql("pg02", "select pg_is_in_recovery()"), "t");
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select n from t"), "1");
}

#[test]
fn a_server_that_dies_during_its_promotion_can_be_promoted_again() {
    let (cluster, startup) = promoted_with_a_long_replay();
    cluster.signal("pg02", Signal::SIGKILL);
    kill(startup, Signal::SIGCONT).expect("continued");
    eventually("the other processes end too", || {
        equal(cluster.act_with("pg02", "monitor", PROBE).code, 7)
    });
    cluster.act("pg02", "monitor").with(7);
    cluster.act("pg02", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select n from t"), "1");
}

#[test]
fn a_promotion_that_hangs_fails_its_monitor() {
    let (cluster, startup) = promoted_with_a_long_replay();
    let starting = text(&cluster.path("pg02-state/pgcm-Postgresql.starting"));
    run_program("touch", &["-d", "11 minutes ago", &starting]);
    cluster.act("pg02", "monitor").with(1).reason_has("hangs");
    kill(startup, Signal::SIGCONT).expect("continued");
}

/// In maintenance mode, an operator may do that and make another node the primary.
#[test]
fn a_server_that_was_restarted_during_its_promotion_is_a_standby_again() {
    let (cluster, _) = promoted_with_a_long_replay();
    let (data, log) = (text(&cluster.data("pg02")), text(&cluster.path("pg02.log")));
    let restart = ["-D", &data, "-l", &log, "-m", "immediate", "-w", "restart"];
    cluster.as_postgres("pg_ctl", &restart);
    cluster.act_with("pg02", "monitor", PROBE).with(0);
    cluster.act("pg02", "monitor").with(0);
    assert_eq!(cluster.sql("pg02", "select pg_is_in_recovery()"), "t");
}

#[test]
fn a_promotion_does_not_continue_beside_another_primary() {
    let (cluster, startup) = promoted_with_a_long_replay();
    // Without its record, the agent takes this server for one that Pacemaker has promoted.
    std::fs::remove_file(cluster.data("pg01").join("pgcm.watch")).expect("removed");
    cluster.start_as_primary("pg01");
    eventually("pg01 is the primary again", || {
        cluster.act("pg01", "monitor").with(8);
        equal(cluster.value("pg01", "Postgresql-status"), "PRI")
    });
    cluster.act("pg02", "monitor").with(1).reason_says("another node was promoted");
    kill(startup, Signal::SIGCONT).expect("continued");
}

/// A primary archives its last segment before it ends. `demote` does not wait for that, because clients do.
#[test]
fn the_monitor_after_a_demote_starts_the_standby_once_its_archive_is_complete() {
    until_in_time(|| {
        let cluster = Cluster::new();
        let gate = Gate::of(&cluster);
        gate.open("");
        let archive = format!("archive_mode = on\narchive_command = '{}'", gate.wait());
        cluster.configure("pg01", &archive);
        cluster.start_pair();
        gate.close();
        // An empty segment is not archived.
        cluster.sql("pg01", "create table t as select 1");
        cluster.act("pg01", "demote").with(0).logged("agent.demote.archive");
        cluster.act("pg02", "promote").with(0);
        let primary = cluster.pid("pg01");
        let monitor = cluster.begin("pg01", "monitor", &[REGULAR]);
        // Time for a monitor that does not wait. It should wait for 2 s.
        thread::sleep(Duration::from_millis(300));
        gate.open("");
        let took = monitor.end().with(0).took;
        if took >= Duration::from_secs(2) && [None, primary].contains(&cluster.pid("pg01")) {
            return Err(Missed("the archiver ended too late"));
        }
        // This gives pg01 its slot.
        cluster.act("pg02", "monitor").with(8);
        eventually("pg01 streams, without another monitor", || {
            equal(cluster.streaming("pg02", "pg01"), 1)
        });
        Ok(())
    });
}

/// Postgres becomes ready, but each new connection takes a minute.
#[test]
fn a_server_that_is_ready_but_answers_too_late_has_started() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    cluster.configure("pg02", "pre_auth_delay = 60");
    cluster.act_within("pg02", "start", SHORT).with(0);
    cluster.configure("pg02", "pre_auth_delay = 0");
    cluster.signal("pg02", Signal::SIGHUP);
    follows(&cluster, "pg01", "pg02");
}

/// The WAL that makes the data of pg02 consistent exists only on the primary, which comes later.
#[test]
fn a_server_in_recovery_follows_a_new_primary() {
    let cluster = Cluster::new();
    cluster.start_primary();
    cluster.back_up("pg02", &["-N"]);
    cluster.own_configuration("pg02");
    remove_wal(&cluster, "pg02");
    cluster.set_attribute("pg01", "Postgresql-status", "STOP");
    cluster.act_within("pg02", "start", SHORT).with(0);
    cluster.act("pg02", "monitor").with(0);
    is_held_back(&cluster, "pg02", "HS:recovering");
    cluster.set_attribute("pg01", "Postgresql-status", "PRI");
    follows(&cluster, "pg01", "pg02");
}

/// patroni/patroni#3650: a copy that lacks WAL starts for ever, and nobody is told why.
#[test]
fn a_standby_that_cannot_become_consistent_fails_its_monitor_with_the_reason() {
    let cluster = Cluster::pair();
    cluster.alter_system("pg01", "wal_keep_size = 0");
    cluster.back_up("pg03", &["-N", "-X", "none"]);
    cluster.own_configuration("pg03");
    for _ in 0..3 {
        cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
        cluster.sql("pg01", "checkpoint");
    }
    cluster.act_within("pg03", "start", SHORT).with(0);
    is_held_back(&cluster, "pg03", "HS:recovering");
    let failed =
        eventually("the monitor fails", || cluster.act("pg03", "monitor").failure()).with(1);
    failed.reason_says("has already been removed");
    assert!(failed.commands().contains("pg_basebackup"), "{}", failed.commands());
}

/// The primary has removed the WAL, but nothing in the server's log says so.
#[test]
fn a_standby_that_logs_elsewhere_gets_removed_wal_from_the_archive() {
    let cluster = Cluster::pair();
    cluster.back_up("pg03", &["-N", "-X", "none"]);
    cluster.own_configuration("pg03");
    let (wal, archive) = (cluster.data("pg01").join("pg_wal"), cluster.path("archive"));
    let needed = cluster.sql("pg01", "select pg_walfile_name(pg_current_wal_lsn())");
    cluster.sql("pg01", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
    cluster.copy(&wal, &archive);
    cluster.alter_system("pg01", "wal_keep_size = 0");
    eventually("pg01 has removed the WAL", || {
        cluster.sql("pg01", "checkpoint");
        !wal.join(&needed).exists()
    });
    let config = format!(
        "log_destination = 'syslog'\nupdate_process_title = off\nrestore_command = 'cp {}/%f %p'",
        text(&archive)
    );
    cluster.configure("pg03", &config);
    cluster.act_within("pg03", "start", SHORT).with(0);
    follows(&cluster, "pg01", "pg03");
}
