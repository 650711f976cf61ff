//! Every action in every state, each twice, as a table of exit codes.

use std::{fs, os::unix::fs::chown};

use nix::sys::signal::{Signal, kill};
use pgcm_testing::{blocking::eventually, equal};

use super::{
    action::{Ended, LONGER, REGULAR, SHORT, timeout_ms},
    cluster::{Cluster, chmod, run_program, text},
    full_disk::SmallDisk,
    process::Process,
    sessions::{stuck_backend, take_slots},
};

/// The actions, in the order of the codes in a row. The first four change nothing.
const ACTIONS: [&str; 8] =
    ["probe", "monitor", "validate-all", "notify", "start", "promote", "demote", "stop"];

/// The codes of OCF 1.1: 0 done or standby, 1 wrong state, 4 wrong permissions, 5 something is missing (4 and
/// 5 keep the resource off this node), 7 not running, 8 primary.
type Codes = [i32; 8];

/// What keeps a state in place: processes to end, and the small disk.
#[derive(Default)]
pub(super) struct Held {
    _processes: Vec<Process>,
    _disk: Option<SmallDisk>,
    /// Whether actions wait for the server in vain. They get a shorter timeout then.
    is_stuck: bool,
}

impl Held {
    fn stuck(processes: Vec<Process>) -> Self {
        Self { _processes: processes, _disk: None, is_stuck: true }
    }
}

/// Creates a state for pg01 and runs every action in it, twice.
fn row(make: fn(&Cluster) -> Held, codes: Codes) {
    let mut made = None;
    for (&action, code) in ACTIONS.iter().zip(codes) {
        let changes = !["probe", "monitor", "validate-all", "notify"].contains(&action);
        if changes || made.is_none() {
            // The server must end before the processes that held it.
            drop(made.take());
            let cluster = Cluster::new();
            let held = make(&cluster);
            made = Some((cluster, held));
        }
        let (cluster, held) = made.as_ref().expect("made");
        for time in ["first", "again"] {
            let ended = act(cluster, action, held);
            let reason = ended.reason();
            assert_eq!(ended.code, code, "{action}, {time}: {}", ended.stderr);
            let told = [0, 8].contains(&code) || code == 7 && action != "promote";
            assert_eq!(reason.is_empty(), told, "{action}, {time}: every refusal has a reason");
            let shown: String = reason.chars().take(128).collect();
            eprintln!("{action:12} {code} {:5} ms  {shown}", ended.took.as_millis());
        }
    }
}

fn act(cluster: &Cluster, action: &str, held: &Held) -> Ended {
    let (action, variable) = match action {
        "probe" => ("monitor", ("OCF_RESKEY_CRM_meta_interval", "0")),
        "validate-all" => (action, ("OCF_CHECK_LEVEL", "10")),
        "notify" => (action, ("OCF_RESKEY_CRM_meta_notify_type", "post")),
        _ => (action, REGULAR),
    };
    let timeout = ("OCF_RESKEY_CRM_meta_timeout", &*timeout_ms(LONGER));
    let env: Vec<_> = held.is_stuck.then_some(timeout).into_iter().chain([variable]).collect();
    cluster.act_with("pg01", action, &env)
}

pub(super) fn primary(cluster: &Cluster) -> Held {
    cluster.act("pg01", "start").with(0);
    cluster.act("pg01", "promote").with(0);
    Held::default()
}

/// A standby with a score that allows its promotion.
pub(super) fn standby(cluster: &Cluster) -> Held {
    cluster.act("pg01", "start").with(0);
    Held::default()
}

pub(super) fn stopped(cluster: &Cluster) -> Held {
    let held = primary(cluster);
    cluster.act("pg01", "stop").with(0);
    held
}

fn crashed(cluster: &Cluster) -> Held {
    let held = primary(cluster);
    cluster.crash("pg01");
    held
}

fn orphaned(cluster: &Cluster) -> Held {
    let held = stopped_backend(cluster);
    cluster.signal("pg01", Signal::SIGKILL);
    eventually("the postmaster is gone", || cluster.act("pg01", "monitor").code != 8);
    held
}

/// A standby that is not consistent yet and waits for WAL that no node has.
fn starting(cluster: &Cluster) -> Held {
    primary(cluster);
    cluster.back_up("pg02", &["-N", "-X", "none", "--no-manifest"]);
    cluster.act("pg01", "stop").with(0);
    fs::rename(cluster.data("pg01"), cluster.path("pg01-old")).expect("moved");
    fs::rename(cluster.data("pg02"), cluster.data("pg01")).expect("moved");
    cluster.act_within("pg01", "start", SHORT).with(0);
    Held::stuck(Vec::new())
}

fn out_of_slots(cluster: &Cluster) -> Held {
    primary(cluster);
    Held::stuck(take_slots(cluster, "postgres"))
}

fn standby_out_of_slots(cluster: &Cluster) -> Held {
    standby(cluster);
    Held::stuck(take_slots(cluster, "postgres"))
}

fn stopped_backend(cluster: &Cluster) -> Held {
    primary(cluster);
    let (session, pid) = stuck_backend(cluster);
    kill(pid, Signal::SIGSTOP).expect("stopped");
    Held::stuck(vec![session])
}

fn stopped_postmaster(cluster: &Cluster) -> Held {
    primary(cluster);
    cluster.signal("pg01", Signal::SIGSTOP);
    Held::stuck(Vec::new())
}

fn missing(cluster: &Cluster) -> Held {
    fs::remove_dir_all(cluster.data("pg01")).expect("removed");
    Held::default()
}

fn empty(cluster: &Cluster) -> Held {
    let held = missing(cluster);
    // As the agent's commands do before a base backup.
    let data = text(&cluster.data("pg01"));
    run_program("install", &["-d", "-o", "postgres", "-m", "700", &data]);
    held
}

fn removed_while_it_runs(cluster: &Cluster) -> Held {
    let held = primary(cluster);
    // A server that is still starting its launchers needs its files for that, and would end.
    let launchers = "select count(*) from pg_stat_activity where backend_type like '% launcher'";
    eventually("the primary has started its launchers", || {
        equal(cluster.answer("pg01", launchers), "2")
    });
    fs::remove_dir_all(cluster.data("pg01")).expect("removed");
    held
}

fn wrong_owner(cluster: &Cluster) -> Held {
    chown(cluster.data("pg01").join("PG_VERSION"), Some(0), Some(0)).expect("chown");
    Held::default()
}

fn wrong_mode(cluster: &Cluster) -> Held {
    chmod(&cluster.data("pg01"), 0o755);
    Held::default()
}

fn pid_file(cluster: &Cluster, pid: i32) {
    let text = format!("{pid}\n{}\n1\n5432\n", cluster.data("pg01").display());
    fs::write(cluster.data("pg01").join("postmaster.pid"), text).expect("written");
}

fn stale_pid(cluster: &Cluster) -> Held {
    pid_file(cluster, 4_000_000);
    Held::default()
}

fn foreign_pid(cluster: &Cluster) -> Held {
    let stranger = Process::stranger();
    pid_file(cluster, stranger.id());
    Held { _processes: vec![stranger], ..Held::default() }
}

fn half_written_settings(cluster: &Cluster) -> Held {
    let held = stopped(cluster);
    let path = cluster.data("pg01").join("pgcm.conf");
    let text = fs::read_to_string(&path).expect("written by the agent");
    fs::write(&path, &text[..text.len() / 2]).expect("written");
    held
}

fn no_configuration(cluster: &Cluster) -> Held {
    fs::remove_file(cluster.data("pg01").join("postgresql.conf")).expect("removed");
    Held::default()
}

fn unreadable_configuration(cluster: &Cluster) -> Held {
    let path = cluster.data("pg01").join("postgresql.conf");
    chown(&path, Some(0), Some(0)).expect("chown");
    chmod(&path, 0o600);
    Held::default()
}

fn full_disk(cluster: &Cluster) -> Held {
    stopped(cluster);
    // `row` drops the cluster before the things that held it.
    let disk = SmallDisk::empty();
    disk.take(cluster);
    disk.fill();
    Held { _disk: Some(disk), ..Held::default() }
}

macro_rules! matrix {
    ($($name:ident: $state:ident => $codes:expr;)*) => {
        $(#[test] fn $name() { row($state, $codes); })*
    };
}

// probe, monitor, validate-all, notify; start, promote, demote, stop
matrix! {
    every_action_on_a_running_primary: primary => [8, 8, 0, 0, 0, 0, 0, 0];
    every_action_on_a_running_standby: standby => [0, 0, 0, 0, 0, 0, 0, 0];
    every_action_on_a_stopped_server: stopped => [7, 7, 0, 0, 0, 7, 0, 0];
    every_action_on_a_crashed_server: crashed => [7, 7, 0, 0, 0, 7, 0, 0];
    every_action_on_backends_without_a_postmaster: orphaned => [1, 1, 0, 0, 0, 7, 0, 0];
    every_action_on_a_starting_server: starting => [0, 0, 0, 0, 0, 1, 0, 0];
    every_action_on_a_server_out_of_slots: out_of_slots => [8, 8, 0, 0, 0, 0, 0, 0];
    every_action_on_a_standby_out_of_slots: standby_out_of_slots => [0, 0, 0, 0, 0, 1, 0, 0];
    every_action_with_a_stopped_backend: stopped_backend => [8, 8, 0, 0, 0, 0, 0, 0];
    every_action_on_a_stopped_postmaster: stopped_postmaster => [8, 8, 0, 0, 0, 0, 0, 0];
    every_action_without_a_data_directory: missing => [7, 7, 5, 0, 5, 7, 0, 0];
    every_action_on_an_empty_data_directory: empty => [7, 7, 5, 0, 5, 7, 0, 0];
    every_action_on_a_data_directory_that_was_removed_while_it_runs:
        removed_while_it_runs => [1, 1, 5, 0, 5, 7, 0, 0];
    every_action_on_files_of_another_owner: wrong_owner => [7, 7, 4, 0, 4, 7, 0, 0];
    every_action_on_a_directory_open_to_others: wrong_mode => [7, 7, 4, 0, 4, 7, 0, 0];
    every_action_on_a_full_disk: full_disk => [7, 7, 0, 0, 1, 7, 0, 0];
    every_action_with_a_stale_pid_file: stale_pid => [7, 7, 0, 0, 0, 7, 0, 0];
    every_action_with_a_foreign_process_in_the_pid_file: foreign_pid => [7, 7, 0, 0, 0, 7, 0, 0];
    // Postgres cannot read its configuration then. A start writes the settings again.
    every_action_with_half_written_settings: half_written_settings => [7, 7, 2, 0, 0, 7, 0, 0];
    every_action_without_a_configuration: no_configuration => [7, 7, 2, 0, 2, 7, 0, 0];
    every_action_on_an_unreadable_configuration:
        unreadable_configuration => [7, 7, 4, 0, 4, 7, 0, 0];
}
