use std::sync::atomic::AtomicUsize;

use super::*;
use crate::manager::patroni::election::ElectionGuard;

#[tokio::test]
async fn a_candidate_is_never_made_to_read_its_store() {
    let (status, reads) = (Arc::new(Mutex::new(json!({}))), Arc::new(AtomicUsize::new(0)));
    let (shown, counted) = (Arc::clone(&status), Arc::clone(&reads));
    let members = move || async move {
        counted.fetch_add(1, Ordering::SeqCst);
        r#"{"members": [{"name": "pg01", "role": "leader"}, {"name": "pg02", "role": "replica"}]}"#
    };
    let own = move || async move { shown.lock().to_string() };
    let answers = Router::new().route("/cluster", get(members)).route("/patroni", get(own));
    let mut api = Api::new(&settings(answers).await).expect("no files");
    api.election = Some(ElectionGuard::new("pg02"));
    for (role, state, is_unlocked, expected) in [
        ("replica", "running", false, 1),
        ("replica", "running", true, 0),
        ("replica", "unknown", true, 0),
        ("demoted", "stopped", true, 1),
        ("primary", "running", true, 1),
    ] {
        *status.lock() = json!({"role": role, "state": state, "cluster_unlocked": is_unlocked});
        let cluster = api.cluster().await.expect("an answer");
        let seen =
            (reads.swap(0, Ordering::SeqCst), leaders(&cluster).len(), cluster.members.len());
        assert_eq!(seen, (expected, expected, 2), "{role} {state} {is_unlocked}");
    }
    for (key, value) in [("failsafe_mode_is_active", json!(true)), ("dcs_last_seen", json!(1))] {
        *status.lock() = json!({"cluster_unlocked": true, key: value});
        assert!(matches!(api.cluster().await, Err(PatroniError::WithoutStore)), "{key}");
    }
    api.wake().await.expect("nothing is sent, so nothing is refused");
}
