//! What a server leaves behind when it dies, and how it comes back.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    os::fd::{AsRawFd, OwnedFd},
    time::{Duration, Instant},
};

use nix::sys::{
    signal::{Signal, kill},
    socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrIn},
};
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    PROBE,
    cluster::{Cluster, address, run_program, text},
    follows,
    process::Process,
    sessions::stuck_backend,
    window::until_in_time,
};

#[test]
fn backends_without_a_postmaster_are_neither_running_nor_left_behind() {
    let cluster = Cluster::pair();
    let _session = stuck_backend(&cluster);
    cluster.signal("pg01", Signal::SIGKILL);
    eventually("the postmaster is gone", || cluster.act("pg01", "monitor").code != 8);
    cluster.act("pg01", "monitor").with(1).reason_has("backends");
    cluster.act("pg01", "stop").with(0);
    cluster.act("pg01", "monitor").with(7);
}

/// patroni/patroni#681: the process ID in an old `postmaster.pid` belongs to another process now.
#[test]
fn a_foreign_process_with_the_old_pid_does_not_stop_a_start() {
    let cluster = Cluster::new();
    let stranger = Process::stranger();
    let text = format!("{}\n{}\n1\n5432\n", stranger.id(), cluster.data("pg01").display());
    fs::write(cluster.data("pg01").join("postmaster.pid"), text).expect("written");
    cluster.act_with("pg01", "monitor", PROBE).with(7);
    cluster.act("pg01", "start").with(0);
}

/// samugit83/redamon#28 and PostgresApp/PostgresApp#361: the same for the lock file of the socket. Here the process is
/// the server of another data directory.
#[test]
fn another_postgres_with_the_old_pid_does_not_stop_a_start() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    let lock = format!("{}.lock", cluster.socket("pg02").display());
    let other = cluster.pid("pg01").expect("it runs");
    let text = format!("{other}\n{}\n1\n5432\n", cluster.data("pg02").display());
    fs::write(lock, text).expect("written");
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
}

#[test]
fn a_crashed_primary_with_nothing_of_its_own_comes_back_as_a_standby() {
    let cluster = Cluster::pair();
    cluster.sql("pg01", "create table t as select 1");
    cluster.crash("pg01");
    cluster.act("pg01", "monitor").with(7);
    cluster.act("pg01", "demote").with(0);
    assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("-INFINITY"));
    cluster.act("pg01", "stop").with(0);
    // The WAL is received but not replayed yet. A promotion replays all of it.
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.attribute("pg01", "Postgresql-data-status").as_deref(), Some("DISCONNECT"));
    assert_eq!(cluster.sql("pg02", "select count(*) from t"), "1");
    cluster.act("pg01", "start").with(0);
    cluster.follows_in_sync("pg02", "pg01");
}

/// The standby has the commits on its disk. It would replay them minutes later, or never.
#[test]
fn a_promotion_replays_at_once_what_was_delayed_or_paused() {
    let delay = "alter system set recovery_min_apply_delay = '1h'";
    for held_back in [delay, "select pg_wal_replay_pause()"] {
        let cluster = Cluster::pair();
        cluster.sql("pg01", "create table t as select 1 as n");
        cluster.gets_table("pg02", "t");
        cluster.sql("pg02", held_back);
        cluster.sql("pg02", "select pg_reload_conf()");
        let count = |node| cluster.sql(node, "select count(*) from t");
        let waits = "select count(*) from pg_stat_activity \
                     where wait_event in ('RecoveryApplyDelay', 'RecoveryPause')";
        eventually("pg02 does not replay", || {
            cluster.sql("pg01", "insert into t select 1");
            equal(cluster.answer("pg02", waits), "1")
        });
        cluster.sql("pg01", "insert into t select 1");
        assert_ne!(count("pg02"), count("pg01"), "{held_back}");
        let acknowledged = count("pg01");
        cluster.crash_and_stop("pg01");
        cluster.act("pg02", "monitor").with(0);
        cluster.act("pg02", "promote").with(0).never_logged("agent.promote.unfinished");
        assert_eq!(count("pg02"), acknowledged, "{held_back}");
    }
}

#[test]
fn a_new_primary_that_dies_before_its_first_monitor_keeps_what_it_wrote() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.attribute("pg01", "Postgresql-status").as_deref(), Some("PRI"));
    // Clients commit. The old primary still has the status of a primary, and has not received these commits.
    cluster.disconnect_standbys("pg02");
    cluster.sql("pg02", "create table t as select 1");
    cluster.crash_and_stop("pg02");
    cluster.act_with("pg02", "start", &[("OCF_RESKEY_rewind", "true")]).with(0);
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("100"));
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select count(*) from t"), "1");
}

#[test]
fn a_crashed_primary_without_an_heir_is_ready_to_be_promoted_again() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    cluster.lets_go();
    cluster.sql("pg01", "create table t as select 1");
    cluster.crash("pg01");
    cluster.act("pg01", "demote").with(0);
    assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("1000"));
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", "select count(*) from t"), "1");
}

#[test]
fn a_diverged_primary_stays_stopped_unless_it_may_be_rewound() {
    let mut cluster = Cluster::pair();
    cluster.halt("pg02");
    cluster.sql("pg01", "set synchronous_commit = local; create table only_here as select 1");
    cluster.crash("pg01");
    cluster.act("pg01", "stop").with(0);
    cluster.act("pg02", "start").with(0);
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("100"));
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg02", "monitor").with(8);
    cluster.sql("pg02", "create table only_there as select 1");
    cluster.act("pg01", "start").with(1).reason_has("pg_rewind").reason_has(&address("pg02"));
    cluster.act("pg01", "monitor").with(7);

    cluster.parameters.insert("rewind", "true".to_owned());
    cluster.act("pg01", "start").with(0);
    follows(&cluster, "pg02", "pg01");
    eventually("pg01 has what pg02 wrote", || {
        equal(cluster.answer("pg01", "select count(*) from only_there"), "1")
    });
    assert_eq!(cluster.sql("pg01", "select to_regclass('only_here') is null"), "t");
}

#[test]
fn a_running_standby_that_diverged_fails_its_monitor() {
    let cluster = Cluster::pair();
    // pg02 is promoted without the agent of pg01, and pg01 becomes a standby by itself.
    cluster.sql("pg02", "select pg_promote()");
    cluster.sql("pg01", "set synchronous_commit = local; create table only_here as select 1");
    cluster.restart("pg01");
    cluster.set_attribute("pg02", "Postgresql-status", "PRI");
    cluster.act("pg01", "monitor").with(0);
    let failed = eventually("the monitor fails", || cluster.act("pg01", "monitor").failure());
    failed.reason_says("cannot follow");
    let found = eventually("it fails again", || cluster.act("pg01", "monitor").failure());
    found.with(1).reason_has("timeline 2");
}

/// ClusterLabs/PAF#195 and sorintlab/stolon#783: an old primary came back when the new one died. It was promoted, and
/// what the new one had committed was gone.
#[test]
fn an_old_primary_that_comes_back_when_the_new_one_dies_is_not_promoted() {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    follows(&cluster, "pg01", "pg03");
    cluster.crash_and_stop("pg01");
    cluster.act("pg02", "promote").with(0);
    cluster.follows_in_sync("pg02", "pg03");
    cluster.sql("pg02", "create table acknowledged as select 1 as n");

    cluster.crash("pg02");
    cluster.act("pg01", "start").with(0);
    // A score from before, which Pacemaker's attribute daemon has written again.
    cluster.set_attribute("pg01", "master-Postgresql", "1000");
    cluster.act("pg01", "promote").with(1).reason_says("may lack acknowledged commits");
    cluster.act("pg02", "demote").with(0);
    cluster.act("pg02", "stop").with(0);
    cluster.act("pg03", "promote").with(0);
    assert_eq!(cluster.sql("pg03", "select n from acknowledged"), "1");
}

/// sorintlab/stolon#514: a commit waits for the standby while the primary restarts. Afterwards clients see it, but only
/// the primary has it.
#[test]
fn what_clients_see_after_a_restart_is_not_lost_with_the_primary() {
    let cluster = Cluster::pair();
    cluster.sql("pg01", "create table t as select 1 as n");
    cluster.crash("pg02");
    let mut commit = cluster.waiting_commit("pg01", "insert into t values (2)");
    cluster.crash("pg01");
    assert!(!commit.wait().expect("ended").success(), "it was not acknowledged");
    // Both machines were restarted.
    cluster.forget_transient_attributes();
    cluster.start_primary();
    assert_eq!(cluster.sql("pg01", "select count(*) from t"), "2");

    cluster.crash("pg01");
    cluster.leaves("pg01", "down");
    cluster.act("pg02", "start").with(0);
    cluster.set_attribute("pg02", "master-Postgresql", "100");
    cluster.act("pg02", "promote").with(1).reason_says("pg01 may have them all");
}

/// Pacemaker does not stop a primary whose monitor fails, but only demotes it.
const ON_FAIL: (&str, &str) = ("CRM_meta_on_fail", "demote");

/// Kills a process of the primary pg01, as the kernel does if memory runs out. Postgres restarts all others, but never ends
/// its recovery.
fn recovers_forever(cluster: &Cluster) {
    // The server reads the history of the last checkpoint's timeline before any WAL. It waits for a pipe.
    cluster.sql("pg01", "checkpoint");
    let history = cluster.data("pg01").join("pg_wal/00000002.history");
    fs::remove_file(&history).expect("the primary is on timeline 2");
    run_program("mkfifo", &["-m", "644", &text(&history)]);
    let writer = cluster.process("pg01", "walwriter");
    kill(writer, Signal::SIGKILL).expect("killed");
    eventually("the primary accepts no connections", || !accepts(cluster, "pg01"));
}

fn accepts(cluster: &Cluster, node: &str) -> bool {
    cluster.psql(node, "select 1").output().expect("psql").status.success()
}

#[test]
fn a_standby_takes_over_if_the_primary_needs_long_to_recover_from_the_crash_of_a_process() {
    until_in_time(|| {
        let mut cluster = Cluster::pair();
        cluster.parameters.insert(ON_FAIL.0, ON_FAIL.1.to_owned());
        cluster.sql("pg01", "create table t as select 1 as n");
        recovers_forever(&cluster);
        let crashed = Instant::now();
        cluster.act("pg01", "monitor").with(8);
        let monitored =
            eventually("the monitor fails", || cluster.act("pg01", "monitor").failure());
        assert!(crashed.elapsed() > Duration::from_secs(5), "most recoveries are short");
        monitored.with(1).reason_says("a standby takes over");
        let demoted = cluster.act("pg01", "demote").with(0);
        demoted.listed_in_time()?;
        goal(
            "demote of a primary that recovers from a crash",
            demoted.took,
            Duration::from_secs(5),
        );
        assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("-INFINITY"));
        cluster.act("pg02", "promote").with(0);
        assert_eq!(cluster.sql("pg02", "select n from t"), "1");
        Ok(())
    });
}

#[test]
fn a_primary_without_a_standby_may_take_any_time_to_recover_from_the_crash_of_a_process() {
    let mut cluster = Cluster::new();
    cluster.parameters.insert(ON_FAIL.0, ON_FAIL.1.to_owned());
    cluster.start_primary();
    assert_eq!(monitors_of_a_recovery(&cluster, [6, 3600]), [8, 8]);
}

/// Before it promotes the standby. So the recovery would begin again.
#[test]
fn a_primary_may_recover_longer_if_pacemaker_would_restart_it() {
    assert_eq!(monitors_of_a_recovery(&Cluster::pair(), [6, 31]), [8, 1]);
}

/// The standby would need longer than the primary.
#[test]
fn a_primary_may_recover_longer_if_its_standby_replays_late() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert(ON_FAIL.0, ON_FAIL.1.to_owned());
    cluster.alter_system("pg02", "recovery_min_apply_delay = '1h'");
    cluster.sql("pg01", "create table t (n integer)");
    let noted = cluster.path("pg01-state/pgcm-Postgresql.delay");
    eventually("a monitor notes how many seconds pg02 is late", || {
        cluster.sql("pg01", "insert into t values (1)");
        cluster.act("pg01", "monitor").with(8);
        fs::read_to_string(&noted).ok()?.parse::<u32>().ok().filter(|seconds| *seconds >= 2)
    });
    // The same a minute later.
    fs::write(noted, "60").expect("written");
    assert_eq!(monitors_of_a_recovery(&cluster, [6, 61]), [8, 1]);
}

/// Makes pg01 recover for ever. Returns the codes of monitors that believe that this began so many `seconds` ago.
fn monitors_of_a_recovery(cluster: &Cluster, seconds: [u32; 2]) -> [i32; 2] {
    recovers_forever(cluster);
    let noted = cluster.path("pg01-state/pgcm-Postgresql.crashed");
    eventually("a monitor notes the process that recovers", || {
        cluster.act("pg01", "monitor").with(8);
        fs::read_to_string(&noted).is_ok_and(|pid| !pid.is_empty())
    });
    let codes = seconds.map(|seconds| {
        run_program("touch", &["-d", &format!("{seconds} seconds ago"), &text(&noted)]);
        cluster.act("pg01", "monitor").code
    });
    assert!(!accepts(cluster, "pg01"), "it still recovers");
    codes
}

/// Pacemaker promotes a standby only after its running monitor.
#[test]
fn the_monitor_of_a_standby_does_not_wait_for_a_machine_without_power() {
    let mut cluster = Cluster::pair();
    cluster.crash("pg01");
    // Each question to pg01 would wait until its limit.
    let questions = cluster.path("questions");
    let record = format!("echo \"$@\" >> {}\nexec $REAL \"$@\"", questions.display());
    cluster.parameters.insert("bindir", cluster.programs_with("psql", &record));
    // It loses power during the monitor, or before.
    for (connections, unasked, seconds) in [(1, "IDENTIFY_SYSTEM", 2), (usize::MAX, "host=", 1)] {
        let _silent = silence(&cluster, "pg01", connections);
        let took = cluster.act("pg02", "monitor").with(0).took;
        let asked = fs::read_to_string(&questions).unwrap_or_default();
        assert!(!asked.contains(unasked), "{asked}");
        let _ = fs::remove_file(&questions);
        goal(
            "a monitor of a standby whose primary has no power",
            took,
            Duration::from_secs(seconds),
        );
    }
}

/// Takes the address of a dead node and answers nobody, like a machine without power, once the queue for connections is
/// full. The queue has room for two. This opens up to `connections` of them.
fn silence(cluster: &Cluster, node: &str, connections: usize) -> (OwnedFd, Vec<TcpStream>) {
    let address = format!("{}:{}", address(node), cluster.port);
    let address: SocketAddr = address.parse().expect("an address");
    let SocketAddr::V4(own) = address else { panic!("{address} is IPv4") };
    let flags = SockFlag::SOCK_CLOEXEC;
    let listener =
        socket::socket(AddressFamily::Inet, SockType::Stream, flags, None).expect("made");
    socket::setsockopt(&listener, socket::sockopt::ReuseAddr, &true).expect("set");
    socket::bind(listener.as_raw_fd(), &SockaddrIn::from(own)).expect("bound");
    socket::listen(&listener, Backlog::new(1).expect("valid")).expect("listens");
    let connect = || TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok();
    (listener, std::iter::from_fn(connect).take(connections).collect())
}
