//! `pgcm with-lock` as a user runs it, against a real etcd that holds no data.

use crate::support;

use std::{
    fs::{self, File},
    io::Write,
    process::Stdio,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm::{
    model::attempt::{Attempt, LOCK},
    store::{
        Expect, Store,
        lock::{Lock, LockOptions},
    },
};
use pgcm_testing::{Says, goal};
use support::{
    NEVER,
    etcd::{EtcdServer, start_etcd},
    eventually, margin,
    pgcm::{Pgcm, end},
};

async fn setup() -> (EtcdServer, Arc<Store>, Pgcm) {
    let server = start_etcd().await;
    let (etcd, pgcm) = (server.client(), Pgcm::new(&server));
    // A lost lock is noticed when its lease is renewed.
    pgcm.set(&format!("[failover]\nlock-lease = \"{}s\"", (margin() * 3 / 2).as_secs()));
    (server, etcd, pgcm)
}

async fn holder(etcd: &Store) -> Option<Attempt> {
    let entry = etcd.get(LOCK).await.expect("etcd answers")?;
    serde_json::from_str(&entry.value).ok()
}

#[tokio::test]
async fn the_commands_status_and_streams_are_its_own_and_the_lock_is_free_after_it() {
    let (_server, etcd, pgcm) = setup().await;
    let script = "read line; echo \"got $line\"; echo oh >&2; exit 42";
    let mut child = pgcm
        .command(&["with-lock", "--", "sh", "-c", script])
        .stdin(Stdio::piped())
        .spawn()
        .expect("pgcm starts");
    let shown =
        || async { holder(&etcd).await.is_some_and(|attempt| attempt.purpose == "with-lock: sh") };
    eventually("the lock is held, and says for what", shown).await;
    let (_, status, _) = pgcm.run(&["status"]);
    assert!(status.says("Lock      held by pg01, process"), "{status}");
    child.stdin.take().expect("piped").write_all(b"a word\n").expect("written");
    let (status, stdout, stderr) = end(child);
    assert_eq!((status, stdout.as_str()), (42, "got a word\n"), "{stderr}");
    assert!(stderr.contains("oh\n"), "{stderr}");
    assert_eq!(holder(&etcd).await, None);
}

#[tokio::test]
async fn a_lock_held_elsewhere_is_5_and_nothing_is_run() {
    let (_server, etcd, pgcm) = setup().await;
    let (id, started_at) = ("theirs".to_owned(), "noon".to_owned());
    let attempt = Attempt { id, started_at, ..Attempt::new("pg09", "failover", "pause") };
    let options = LockOptions { lease: NEVER, poll: Duration::from_millis(20) };
    let theirs = Lock::new(etcd.clone(), attempt, options);
    theirs.acquire(Duration::ZERO).await.expect("etcd answers");
    let trace = pgcm.path("trace");
    let trace = trace.to_str().expect("UTF-8");
    let (status, _, stderr) = pgcm.run(&["with-lock", "--", "touch", trace]);
    assert_eq!(status, 5, "{stderr}");
    assert!(stderr.says("pg09 holds the lock for `failover` since noon"), "{stderr}");
    assert!(!pgcm.path("trace").exists());
    // Who is willing to wait gets it.
    let child = pgcm.start(&["with-lock", "--lock-timeout", "10m", "--", "touch", trace]);
    theirs.release().await.expect("released");
    assert_eq!(end(child).0, 0);
    assert!(pgcm.path("trace").exists());
}

#[tokio::test]
async fn trouble_of_its_own_is_1() {
    let (mut server, _etcd, pgcm) = setup().await;
    let (status, _, stderr) = pgcm.run(&["with-lock", "--", "no-such-program"]);
    assert_eq!(status, 1, "{stderr}");
    assert!(stderr.says("`no-such-program` is not installed"), "{stderr}");
    server.stop();
    let (status, _, stderr) = pgcm.run(&["with-lock", "--", "true"]);
    assert_eq!(status, 1, "{stderr}");
    assert!(stderr.says("`true` was not run"), "{stderr}");
}

#[tokio::test]
async fn a_lost_lock_ends_the_command_and_what_it_started() {
    let (_server, etcd, pgcm) = setup().await;
    // The shell heeds nothing, and neither does its child.
    let deaf = format!("trap '' TERM; (touch {0}/begun; sleep 600); true", pgcm.path("").display());
    let args = ["with-lock", "--kill-after", "1s", "--", "sh", "-c", &deaf];
    let child = pgcm.start(&args);
    eventually("it runs", || async { pgcm.path("begun").exists() }).await;
    let entry = etcd.get(LOCK).await.expect("etcd answers").expect("held");
    let began = Instant::now();
    etcd.backend().revoke(entry.lease.unwrap()).await.expect("revoked");
    let (status, _, stderr) = end(child);
    assert_eq!(status, 1, "{stderr}");
    assert!(stderr.says("the failover lock was lost while `sh` ran"), "{stderr}");
    assert!(stderr.says("killed, with status 137"), "{stderr}");
    goal("with-lock kills a command whose lock is lost", began.elapsed(), Duration::from_secs(20));
}

/// The command ends when it is told to, and leaves something behind that does not: also on a terminal, whose group it
/// has to share.
#[tokio::test]
async fn a_lost_lock_ends_what_an_obedient_command_has_left_behind() {
    for on_terminal in [false, true] {
        let (_server, etcd, pgcm) = setup().await;
        let script = format!(
            "(trap '' TERM; touch {0}/begun; sleep 600) & \
             setsid sh -c 'touch {0}/daemon; while test -e {0}/daemon; do sleep 0.1; done; touch {0}/lasted' \
             > /dev/null 2>&1 & wait",
            pgcm.path("").display()
        );
        let args = ["with-lock", "--kill-after", "1s", "--", "sh", "-c", &script];
        let mut command = pgcm.command(&args);
        if on_terminal {
            let mut terminal = File::options();
            let terminal = terminal.read(true).write(true).open("/dev/ptmx");
            command.stdin(terminal.expect("a terminal"));
        }
        let child = command.spawn().expect("pgcm starts");
        let begun = || async { pgcm.path("begun").exists() && pgcm.path("daemon").exists() };
        eventually("it runs", begun).await;
        let entry = etcd.get(LOCK).await.expect("etcd answers").expect("held");
        etcd.backend().revoke(entry.lease.unwrap()).await.expect("revoked");
        let began = Instant::now();
        // Until nobody has its output open any more, the daemon excepted.
        let (status, _, stderr) = end(child);
        goal(
            "with-lock kills what a command has left behind",
            began.elapsed(),
            Duration::from_secs(20),
        );
        assert_eq!(status, 1, "{stderr}");
        assert!(stderr.says("killed, with status"), "{stderr}");
        fs::remove_file(pgcm.path("daemon")).expect("removed");
        let lasted = || async { pgcm.path("lasted").exists() };
        eventually("a daemon is left alone", lasted).await;
    }
}

#[tokio::test]
async fn a_lock_that_somebody_removes_ends_the_command() {
    let (_server, etcd, pgcm) = setup().await;
    let script = format!("touch {}; sleep 600", pgcm.path("begun").display());
    let child = pgcm.start(&["with-lock", "--", "sh", "-c", &script]);
    eventually("it runs", || async { pgcm.path("begun").exists() }).await;
    let entry = etcd.get(LOCK).await.expect("etcd answers").expect("held");
    let began = Instant::now();
    let there = Expect::CreateRevision(entry.create_revision);
    etcd.delete_if(LOCK, there).await.expect("deleted, while its lease lives");
    let (status, _, stderr) = end(child);
    assert_eq!(status, 1, "{stderr}");
    assert!(stderr.says("the failover lock was lost while `sh` ran"), "{stderr}");
    goal(
        "with-lock ends a command whose lock was removed",
        began.elapsed(),
        Duration::from_secs(20),
    );
}

#[tokio::test]
async fn sigterm_is_passed_on_and_the_command_may_tidy_up() {
    let (_server, etcd, pgcm) = setup().await;
    let trace = pgcm.path("tidied");
    let script = format!(
        "trap 'touch {}; exit 9' TERM; touch {}; while :; do sleep 0.1; done",
        trace.display(),
        pgcm.path("begun").display()
    );
    let child = pgcm.start(&["with-lock", "--", "sh", "-c", &script]);
    eventually("it runs", || async { pgcm.path("begun").exists() }).await;
    let pid = Pid::from_raw(i32::try_from(child.id()).expect("a PID"));
    kill(pid, Signal::SIGTERM).expect("it is there");
    let (status, _, stderr) = end(child);
    assert_eq!(status, 9, "{stderr}");
    assert!(trace.exists());
    assert_eq!(holder(&etcd).await, None);
}
