//! Tries to use each security hole that was closed. The first sentence above each test is its promise.
//!
//! The user of Postgres owns the data directory. Every superuser of the database can act as this user, with
//! `COPY … TO PROGRAM`.

use std::{
    fs,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::{
        signal::Signal,
        socket::{self, AddressFamily, SockFlag, SockType, UnixAddr},
    },
};
use pgcm_testing::{blocking::eventually, equal, goal};

use super::{
    action::{SHORT, timeout_ms},
    cluster::{Cluster, chmod, run, text},
    follows,
    process::as_postgres,
};

/// A directory and files that belong to root and must not change.
struct Treasure {
    dir: PathBuf,
    before: Vec<String>,
}

impl Treasure {
    /// In a directory where the user of Postgres cannot change anything.
    fn hide(cluster: &Cluster) -> Self {
        let dir = cluster.path("of-root");
        fs::create_dir_all(dir.join("inner")).expect("created");
        for name in ["file", "empty", "inner/file"] {
            let content = if name == "empty" { "" } else { "of root\n" };
            fs::write(dir.join(name), content).expect("written");
        }
        for path in [dir.clone(), dir.join("inner")] {
            chmod(&path, 0o755);
        }
        let before = inventory(&dir);
        Self { dir, before }
    }

    #[track_caller]
    fn is_untouched(&self, after: &str) {
        assert_eq!(inventory(&self.dir), self.before, "after {after}");
    }
}

/// Every file below `dir` with its owner, mode, links, size, and the beginning of its content.
fn inventory(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut open = vec![dir.to_owned()];
    while let Some(path) = open.pop() {
        let of = fs::symlink_metadata(&path).expect("there");
        let content = if of.is_dir() {
            let entries = fs::read_dir(&path).expect("listed");
            open.extend(entries.map(|entry| entry.expect("listed").path()));
            String::new()
        } else {
            fs::read_to_string(&path).expect("readable").chars().take(80).collect()
        };
        found.push(format!(
            "{} {}:{} {:o} {} {} {content:?}",
            path.display(),
            of.uid(),
            of.gid(),
            of.mode(),
            of.nlink(),
            of.len(),
        ));
    }
    found.sort();
    found
}

/// Functions, operators and settings of other roles have no effect on pgcm's SQL sessions.
#[test]
fn no_function_operator_or_setting_of_others_reaches_an_action() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("replication_slots", "true".to_owned());
    cluster.sql("pg01", include_str!("../../../../tests/data/traps.sql"));
    for (node, code) in [("pg01", 8), ("pg02", 0)] {
        let said = cluster.act(node, "monitor").with(code).stderr;
        assert!(!said.contains("INSERT"), "a trap was called: {said}");
    }
    cluster.restart("pg02");
    cluster.settle("pg01", "pg02");
    for (action, node, code) in [
        ("demote", "pg01", 0),
        ("promote", "pg02", 0),
        ("monitor", "pg02", 8),
        ("monitor", "pg01", 0),
        ("validate-all", "pg01", 0),
    ] {
        cluster.act_with(node, action, &[("OCF_CHECK_LEVEL", "10")]).with(code);
    }
    let mut seen = cluster.psql("pg02", "select * from public.seen");
    seen.env("PGOPTIONS", "-c search_path=pg_catalog -c role=none -c statement_timeout=0");
    assert_eq!(run(seen), "");
}

/// The user of Postgres does not get the rights of root through the data directory.
///
/// According to its history, the newest possible timeline begins inside an empty segment. The agent moves
/// that segment aside, into a directory that is a link.
#[test]
fn wal_that_is_moved_aside_through_a_link_changes_nothing_of_roots() {
    let cluster = Cluster::pair();
    let treasure = Treasure::hide(&cluster);
    let wal = text(&cluster.data("pg02").join("pg_wal"));
    let target = text(&treasure.dir);
    cluster.crash("pg02");
    as_postgres(&format!(
        "cd {wal}; ln -s {target} pgcm-divergent
         printf '1\\t0/5000100\\tno reason\\n' > 000000FF.history
         truncate -s 16M 000000FF0000000000000005"
    ));
    cluster.act("pg02", "stop").with(0);
    let _ = cluster.act("pg02", "start");
    treasure.is_untouched("start");

    // Without the trap the node becomes a standby again.
    as_postgres(&format!("cd {wal}; rm -f pgcm-divergent 000000FF*"));
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
}

/// The user of Postgres does not get the rights of root through the data directory.
///
/// Every file that the agent writes, removes or replaces is a link to a file of root, first one at a time and
/// then all together.
#[test]
fn links_in_the_data_directory_lead_no_action_to_files_of_roots() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("rewind", "true".to_owned());
    let treasure = Treasure::hide(&cluster);
    let data = text(&cluster.data("pg02"));
    let target = text(&treasure.dir);
    let traps = [
        format!("ln -sf {target}/file {data}/pgcm.conf"),
        format!("ln -sf {target}/file {data}/pgcm-main.conf"),
        format!("ln -sf {target}/new {data}/standby.signal"),
        format!("ln -sf {target}/file {data}/postgresql.auto.conf"),
        format!(
            "mv {data}/postgresql.conf {data}/kept; ln -s {target}/empty {data}/postgresql.conf"
        ),
        format!("ln -sf {target}/file {data}/pgcm.conf.pgcm-new"),
        format!("rm -rf {data}.pgcm-rewind; ln -s {target} {data}.pgcm-rewind"),
        format!(
            "rm -rf {data}.pgcm-rewind; mkdir {data}.pgcm-rewind; ln -s {target}/inner {data}.pgcm-rewind/pg_wal"
        ),
        format!("ln -sf {target}/file {data}/current_logfiles"),
    ];
    // Some traps make an action wait in vain.
    let timeout = ("OCF_RESKEY_CRM_meta_timeout", &*timeout_ms(Duration::from_secs(4)));
    for trap in &traps {
        cluster.act("pg02", "stop").with(0);
        as_postgres(trap);
        for action in ["start", "monitor", "promote", "demote", "stop"] {
            let _ = cluster.act_with("pg02", action, &[timeout]);
            treasure.is_untouched(&format!("{trap}: {action}"));
        }
        as_postgres(&format!(
            "cd {data}; if [ -e kept ]; then mv kept postgresql.conf; fi
             for file in pgcm.conf pgcm-main.conf standby.signal postgresql.auto.conf current_logfiles pgcm.conf.pgcm-new; do
               if [ -L $file ]; then rm $file; fi
             done
             rm -rf {data}.pgcm-rewind"
        ));
    }
    eventually("the primary is well", || equal(cluster.act("pg01", "monitor").code, 8));
}

/// Passwords stay on their node.
///
/// Every user of the machine can read the arguments of its processes.
#[test]
fn a_password_among_the_parameters_starts_no_server_and_is_shown_nowhere() {
    const SECRET: &str = "hunter2";
    let cluster = Cluster::pair();
    let arguments = cluster.path("arguments");
    fs::write(&arguments, "").expect("written");
    chmod(&arguments, 0o666);
    let record = format!("echo \"$@\" >> {}\nexec $REAL \"$@\"", arguments.display());
    let programs = cluster.programs_with("psql", &record);
    let option = format!("sslmode=prefer password={SECRET}");
    let secret = [
        ("OCF_RESKEY_primary_conninfo_opt", &*option),
        ("OCF_RESKEY_bindir", &*programs),
        ("OCF_RESKEY_CRM_meta_interval", "3000"),
    ];

    // A server that runs continues to run: an update of the agent must not stop it. This one has lost its primary, so
    // the agent queries that one.
    cluster.disconnect_standbys("pg01");
    let mut said = String::new();
    eventually("the primary is queried", || {
        said.push_str(&cluster.act_with("pg02", "monitor", &secret).with(0).stderr);
        fs::read_to_string(&arguments).expect("readable").contains("IDENTIFY_SYSTEM")
    });
    cluster.halt("pg02");
    let refused = cluster.act_with("pg02", "start", &secret).with(2).stderr;
    assert!(refused.contains("passfile"), "{refused}");
    fs::remove_dir_all(cluster.data("pg02")).expect("removed");
    let promoted = cluster.act_with("pg02", "promote", &secret).with(7);
    assert!(promoted.commands().contains("pg_basebackup"), "{}", promoted.stderr);
    let note = cluster.path("pg02-state/pgcm-Postgresql.failure");
    let files = [arguments, note].map(|file| fs::read_to_string(file).expect("readable"));
    for text in files.into_iter().chain([said, refused, promoted.stderr]) {
        assert!(!text.contains(SECRET), "{text}");
    }
}

/// A postmaster that hangs does not block the monitor, so a healthy primary stays.
///
/// Its queue of connections is full, so it does not even accept one.
#[test]
fn a_postmaster_that_hangs_and_whose_queue_is_full_demotes_nobody() {
    let cluster = Cluster::pair();
    let socket = cluster.socket("pg01");
    cluster.signal("pg01", Signal::SIGSTOP);
    let mut waiting = Vec::new();
    // If it blocked, this would never end.
    while let Some(stream) = connect_at_once(&socket) {
        waiting.push(stream);
    }
    // A monitor that blocks would never end.
    for _ in 0..2 {
        let took = cluster.act_within("pg01", "monitor", SHORT).with(8).took;
        goal(
            "a monitor with a timeout of 10 s, while the postmaster's queue is full",
            took,
            Duration::from_secs(9),
        );
    }
}

/// A connection to `socket`, or `None` if its queue is full.
fn connect_at_once(socket: &Path) -> Option<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK;
    let stream = socket::socket(AddressFamily::Unix, SockType::Stream, flags, None).expect("made");
    let address = UnixAddr::new(socket).expect("a path");
    match socket::connect(stream.as_raw_fd(), &address) {
        Ok(()) => Some(stream),
        Err(Errno::EAGAIN) => None,
        Err(error) => panic!("{}: {error}", socket.display()),
    }
}
