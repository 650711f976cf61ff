//! How pgcm raises the number of synchronous standbys, and restores it.

use pgcm_postgres::standby::Standby;

use super::*;

#[test]
fn a_setting_can_be_restored_if_somebody_removed_its_date() {
    let before = dynamic(r#"{"pgcm": {"synchronous_node_count": 1}}"#).before_pgcm;
    assert_eq!(before.expect("the old value").synchronous_node_count, json!(1));
}

#[test]
fn a_standby_that_only_replays_late_can_become_synchronous() {
    let standby = |name: &str, replay_lag_bytes| Standby {
        name: name.to_owned(),
        address: None,
        state: "streaming".to_owned(),
        sync_state: "async".to_owned(),
        replay_lag_bytes,
    };
    let standbys = [standby("pg02", 0), standby("pg03", 1 << 30)];
    let count = |config: &str, behind_bytes| {
        let sender = walsender("pg03", behind_bytes);
        node_count::of_all(&cluster(), &dynamic(config), &standbys, &[sender])
    };
    assert!(matches!(count("{}", 0), (2, None)));
    let (1, Some(late)) = count("{}", 1 << 30) else { panic!("commits would wait") };
    assert!(late.to_string().says("pg03, which lacks 1024 MB"), "{late}");
    let waits = r#"{"postgresql": {"parameters": {"synchronous_commit": "remote_apply"}}}"#;
    assert!(count(waits, 0).1.is_some());
}

/// Postgres does not answer here, so nothing shows that commits have their copy.
#[tokio::test]
async fn a_new_primary_is_woken_at_once_unless_its_quorum_may_yet_connect() {
    for (mode, is_woken) in [("on", true), ("quorum", false)] {
        let woken = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&woken);
        let config = get(async move || json!({"synchronous_mode": mode}).to_string()).patch(
            async move || {
                seen.store(true, Ordering::Relaxed);
                "{}"
            },
        );
        let answers = Router::new()
            .route("/cluster", get(async || r#"{"members": []}"#))
            .route("/config", config);
        let api = served(answers).await;
        let (postgres, log) = (manager(&api, Path::new("")).postgres, pgcm_system::log::discard());
        let looked = tokio::sync::Notify::new();
        let pause = |_| {
            looked.notify_one();
            pending()
        };
        tokio::select! {
            () = redundancy::until_synchronous(&api, &postgres, &log, |_, _| true, pause) => panic!("it has ended"),
            () = looked.notified() => assert_eq!(woken.load(Ordering::Relaxed), is_woken, "{mode}"),
        }
    }
}

#[test]
fn only_a_failover_keeps_all_standbys_synchronous() {
    let lock = |purpose: &str| {
        let attempt = json!({
            "id": "1", "holder": "app01", "purpose": purpose, "started_at": "", "step": "prepare",
            "pause_deadline_unix_ms": 0
        });
        undo::is_of_failover(&attempt.to_string())
    };
    assert!(lock("failover"));
    assert!(!lock("./upgrade-os.sh"));
}

#[test]
fn the_key_of_a_newer_pgcm_does_not_hide_the_configuration() {
    for (key, count) in [
        (r#"{"format": 99, "synchronous_node_count": 2, "more": 1}"#, Some(json!(2))),
        (r#"{"until": 5}"#, None),
        ("7", None),
    ] {
        let found = dynamic(&format!(r#"{{"synchronous_mode": true, "pgcm": {key}}}"#));
        assert!(found.is_synchronous(), "{key}");
        assert_eq!(found.before_pgcm.map(|before| before.synchronous_node_count), count, "{key}");
    }
}
