//! The request to move the primary, and Patroni's answer to it.

use pgcm_testing::Says;

use super::*;
use crate::manager::{
    MovePrimary,
    patroni::request::{not_stored, outcome},
};

#[test]
fn only_a_clear_no_ends_the_wait_for_the_new_primary() {
    let answer = |status: u16, text: &str| {
        outcome(Err(PatroniError::Refused {
            request: "POST /switchover".to_owned(),
            status: StatusCode::from_u16(status).expect("a status"),
            answer: text.to_owned(),
        }))
    };
    assert_eq!(answer(503, "Switchover status unknown"), None);
    assert_eq!(answer(503, "failed to write failover key into DCS"), None);
    let no = |status, text| answer(status, text).expect("an answer").expect_err("a no");
    assert!(no(503, "Switchover failed").says("did not demote"));
    let asynchronous = no(412, "candidate name does not match with sync_standby");
    assert!(asynchronous.says("not the synchronous standby"));
    assert!(no(401, "no auth header received").contains("patroni.username"));
}

#[tokio::test]
async fn a_request_is_still_open_after_a_restart_until_patroni_must_have_answered() {
    let directory = tempfile::tempdir().expect("made");
    let file = directory.path().join("request");
    let answers = Router::new()
        .route("/liveness", get(|| async {}))
        .route("/config", get(|| async { r#"{"synchronous_mode": true}"# }));
    let api = served(answers.route("/switchover", post(pending::<()>))).await;
    let started = || manager(&api, &file);
    let first = started();
    assert_eq!(first.open_request(), None);
    let mut request = MoveRequest { target: "pg02".to_owned(), until: String::new() };
    // Nothing is sent if Patroni needs half a second to say that it is alive.
    eventually("it is sent", || first.request_move(&request)).await;
    assert_eq!(first.open_request().expect("open").target, "pg02");
    assert_eq!(started().open_request(), first.open_request());
    "2020-01-01T00:00:00Z".clone_into(&mut request.until);
    std::fs::write(&file, serde_json::to_string(&request).expect("JSON")).expect("written");
    assert_eq!(started().open_request(), None);
}

#[tokio::test]
async fn a_request_that_patroni_may_still_carry_out_refuses_the_next_failover() {
    let directory = tempfile::tempdir().expect("made");
    let file = directory.path().join("request");
    let cluster = json!({"members": [{"name": "pg01", "role": "leader"}]}).to_string();
    let answers = Router::new()
        .route("/cluster", get(move || async move { cluster }))
        .route("/config", get(|| async { r#"{"synchronous_mode": true, "failsafe_mode": true}"# }))
        .route("/switchover", post(|| async { StatusCode::BAD_REQUEST }));
    let api = served(answers).await;
    let found = async |until: &str| {
        let request = MoveRequest { target: "pg02".to_owned(), until: until.to_owned() };
        std::fs::write(&file, serde_json::to_string(&request).expect("JSON")).expect("written");
        let (_, findings) = manager(&api, &file).obstacles(None).await;
        findings
            .into_iter()
            .map(|found| (found.check.name().to_owned(), found.severity))
            .collect::<Vec<_>>()
    };
    assert_eq!(found("2999-01-01T00:00:00Z").await, [("patroni".to_owned(), Severity::Refuse)]);
    assert_eq!(found("2020-01-01T00:00:00Z").await, []);
}

#[test]
fn a_request_stays_open_while_patroni_looks_for_its_result() {
    assert!(dynamic("{}").answers_within() > Duration::from_secs(20));
    assert!(dynamic(r#"{"loop_wait": 30}"#).answers_within() > Duration::from_secs(60));
}

#[test]
fn a_file_that_cannot_be_written_is_found_before_the_pause() {
    let directory = tempfile::tempdir().expect("made");
    let file = directory.path().join("request");
    assert_eq!(unwritable("pg01", &file), None);
    directory.close().expect("removed");
    let found = unwritable("pg01", &file).expect("a finding").to_string();
    assert!(found.contains("systemctl restart pgcm-supervise"), "{found}");
}

#[tokio::test]
async fn a_request_that_the_store_has_refused_is_over_unless_patroni_stops_postgres() {
    for (state, is_over) in [("running", true), ("stopping", false)] {
        let cluster = json!({"members": [{"name": "pg01", "role": "leader"}]}).to_string();
        let answers = Router::new()
            .route("/cluster", get(move || async move { cluster }))
            .route("/config", patch(|| async { "{}" }))
            .route("/patroni", get(move || async move { json!({"state": state}).to_string() }));
        let outcome = not_stored(&*served(answers).await, "pg01").await;
        assert_eq!(outcome.map(|it| it.is_err()), is_over.then_some(true), "{state}");
    }
}

#[tokio::test]
async fn a_count_that_the_operator_has_changed_meanwhile_is_not_restored() {
    let (sent, mut received) = tokio::sync::mpsc::unbounded_channel();
    let config = patch(move |body: String| async move { sent.send(body).expect("it is read") });
    let api = served(Router::new().route("/config", config)).await;
    for (count, expected) in
        [(2, json!({"pgcm": null, "synchronous_node_count": 1})), (3, json!({"pgcm": null}))]
    {
        let now = json!({"synchronous_node_count": count, "pgcm": {"synchronous_node_count": 1, "raised_to": 2}});
        api.restore_synchronous(&dynamic(&now.to_string())).await.expect("accepted");
        let body = received.recv().await.expect("a request");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&body).expect("JSON"), expected);
    }
}
