//! The command that Patroni runs before it stops Postgres.

use std::{io::Write, os::unix::net::UnixListener, thread, time::Instant};

use pgcm_system::stop_notice;
use pgcm_testing::{blocking, goal};

use super::*;

/// Debian 12 has this version. It would store the command and never run it.
#[tokio::test]
async fn a_patroni_that_does_not_know_before_stop_gets_no_command() {
    let version = get(|| async { r#"{"patroni": {"version": "3.0.2", "scope": "pgcm"}}"# });
    let config = patch(|| async { "{}" });
    let api = served(Router::new().route("/patroni", version).route("/config", config)).await;
    let error = api.set_before_stop(Some("pgcm before-stop")).await.expect_err("it is too old");
    assert!(error.to_string().starts_with("Patroni 3.0.2 does not know before_stop"), "{error}");
}

#[test]
fn patroni_waits_only_for_a_supervise_that_answers_at_once() {
    let directory = tempfile::tempdir().expect("made");
    // A supervise that sends `answer`, and closes the connection after `time`.
    let supervise = |name: &str, answer: &'static [u8], time: Duration| {
        let socket = directory.path().join(name);
        let listener = UnixListener::bind(&socket).expect("bound");
        thread::spawn(move || {
            for mut caller in listener.incoming().flatten() {
                let _ = caller.write_all(answer);
                thread::spawn(move || {
                    thread::sleep(time);
                    drop(caller);
                });
            }
        });
        move || {
            let begun = Instant::now();
            (stop_notice::ask(&socket, hang_limit()).is_ok(), begun.elapsed())
        }
    };
    let (is_answered, took) = supervise("silent", b"", hang_limit())();
    assert!(!is_answered);
    goal("Patroni goes on if supervise is silent", took, Duration::from_secs(1));
    // On a busy machine the first answer may be late, and the test asks again.
    let work = Duration::from_millis(300);
    let stops = supervise("stops", b"w", work);
    let (_, took) = blocking::eventually("it answers", || Some(stops()).filter(|asked| asked.0));
    assert!(took >= work, "{took:?}");
    let hangs = supervise("hangs", b"w", hang_limit());
    let took = blocking::eventually("it is waited for", || {
        let (is_answered, took) = hangs();
        assert!(!is_answered);
        Some(took).filter(|took| *took > Duration::from_secs(1))
    });
    goal("Patroni goes on if supervise hangs", took, Duration::from_secs(2));
}

#[test]
fn a_leader_whose_store_is_silent_is_not_asked_to_wait() {
    for (own, config, expected) in [
        (r#"{"state": "stopping", "dcs_last_seen": 99}"#, "{}", false),
        (r#"{"state": "stopping", "dcs_last_seen": 91}"#, "{}", true),
        (r#"{"state": "stopping", "dcs_last_seen": 91}"#, r#"{"retry_timeout": 30}"#, false),
        (r#"{"state": "stopping", "dcs_last_seen": 97}"#, r#"{"retry_timeout": 3}"#, true),
        (r#"{"state": "restarting", "dcs_last_seen": 91}"#, "{}", false),
        (r#"{"state": "restarting", "dcs_last_seen": 99, "cluster_unlocked": true}"#, "{}", true),
        (r#"{"state": "stopping"}"#, "{}", true),
    ] {
        let said: answers::Own = serde_json::from_str(own).unwrap();
        assert_eq!(said.may_lack_store(&dynamic(config), 100), expected, "{own} {config}");
    }
}
