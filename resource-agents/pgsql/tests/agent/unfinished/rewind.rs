//! `pg_rewind` takes longer than Pacemaker lets an action run.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Stdio},
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use pgcm_testing::{Says, blocking::eventually, equal};

use super::is_held_back;
use crate::{
    PROBE,
    action::SHORT,
    cluster::{Cluster, chmod, command, postgres_user, text},
    gate::Gate,
    rejoin::{diverged, rejoins},
};

/// pg01 must be rewound, and its `pg_rewind` waits until the gate is open.
fn diverged_with_a_long_rewind() -> (Cluster, Gate) {
    let mut cluster = diverged();
    let gate = Gate::of(&cluster);
    cluster.parameters.insert("rewind", "true".to_owned());
    let script =
        format!("case $* in *--dry-run*) ;; *) {} ;; esac\nexec $REAL \"$@\"", gate.wait());
    let programs = cluster.programs_with("pg_rewind", &script);
    cluster.parameters.insert("bindir", programs);
    (cluster, gate)
}

/// The processes that run pg_rewind to change a data directory, with the user of each.
fn rewinds(data: &Path) -> Vec<(Pid, u32)> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").expect("listed").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).into_owned();
        let is_rewind = line.split('\0').any(|word| word.ends_with("/pg_rewind"))
            && !line.contains("--dry-run");
        let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        let user = status.lines().find_map(|line| line.strip_prefix("Uid:"));
        let user = user.and_then(|ids| ids.split_whitespace().next()?.parse().ok());
        if let (true, Some(user)) = (is_rewind && line.contains(&text(data)), user) {
            found.push((Pid::from_raw(pid), user));
        }
    }
    found
}

#[test]
fn a_rewind_that_is_longer_than_a_start_continues_as_the_user_of_postgres() {
    let (cluster, gate) = diverged_with_a_long_rewind();
    for _ in 0..2 {
        cluster.act_within("pg01", "start", SHORT).with(0);
        is_held_back(&cluster, "pg01", "HS:rewinding");
        cluster.act("pg01", "monitor").with(0);
        cluster.act_with("pg01", "monitor", PROBE).with(0);
    }
    let postgres = postgres_user().uid.as_raw();
    // The script that waits has a twin for a moment whenever it starts a program.
    eventually("one pg_rewind runs, as the user of Postgres", || {
        let users = rewinds(&cluster.data("pg01")).into_iter().map(|(_, user)| user);
        equal(users.collect::<Vec<_>>(), [postgres])
    });
    gate.open("");
    rejoins(&cluster);
}

/// Starts an action as Pacemaker does, in a process group of its own.
fn spawn(cluster: &Cluster, node: &str, action: &str) -> Child {
    let mut agent = command(env!("CARGO_BIN_EXE_pgcm-pgsql"));
    agent.arg(action).process_group(0).stderr(Stdio::null());
    cluster.as_pacemaker(&mut agent, node);
    agent.spawn().expect("started")
}

#[test]
fn a_rewind_survives_the_end_of_its_action() {
    let (cluster, gate) = diverged_with_a_long_rewind();
    let mut start = spawn(&cluster, "pg01", "start");
    eventually("pg_rewind runs", || !rewinds(&cluster.data("pg01")).is_empty());
    let group = Pid::from_raw(i32::try_from(start.id()).expect("a pid"));
    killpg(group, Signal::SIGKILL).expect("killed");
    start.wait().expect("ended");
    cluster.act("pg01", "monitor").with(0);
    gate.open("");
    rejoins(&cluster);
}

/// For example because another user cannot enter the directory of the agent.
#[test]
fn a_rewind_that_cannot_begin_fails_the_start() {
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    let agent = cluster.path("of-root/pgsql");
    fs::create_dir(cluster.path("of-root")).expect("created");
    fs::copy(env!("CARGO_BIN_EXE_pgcm-pgsql"), &agent).expect("copied");
    chmod(&cluster.path("of-root"), 0o700);
    let mut start = command(&text(&agent));
    cluster.as_pacemaker(start.arg("start"), "pg01");
    let output = start.output().expect("started");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.says("without a result"), "{said}");
    assert!(cluster.pid("pg01").is_none(), "a diverged server must not start");
}

#[test]
fn a_stop_ends_a_rewind_which_the_next_start_repeats() {
    let (cluster, gate) = diverged_with_a_long_rewind();
    cluster.act_within("pg01", "start", SHORT).with(0);
    eventually("pg_rewind runs", || !rewinds(&cluster.data("pg01")).is_empty());
    cluster.act("pg01", "stop").with(0);
    assert_eq!(rewinds(&cluster.data("pg01")), []);
    cluster.act("pg01", "monitor").with(7);
    gate.open("");
    cluster.act("pg01", "start").with(0);
    rejoins(&cluster);
}
