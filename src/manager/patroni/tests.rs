mod client;
mod election;
mod members;
mod requests;
mod stops;
mod synchronous;
mod threads;

use std::{
    future::pending,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use axum::{
    Router,
    http::HeaderMap,
    routing::{get, patch, post},
};
use pgcm_postgres::{
    lsn::Lsn,
    observer::{PostgresOptions, Walsender},
};
use pgcm_testing::{Says, equal, eventually, hang_limit};
use reqwest::StatusCode;
use serde_json::json;
use tokio::net::TcpListener;

use super::*;
use crate::{
    agent::supervise::decision::{Decision, NotPublished, decide},
    config::{Patroni, section::Span},
    model::Severity,
};

/// The answer of Patroni 4.0 after three members were set up.
fn cluster() -> Cluster {
    let member = |name: &str, role: &str, state: &str| {
        json!({
            "name": name, "role": role, "state": state, "api_url": format!("http://{name}:8008/patroni"),
            "host": name, "port": 5432, "timeline": 1, "lag": 0
        })
    };
    let members = [
        member("pg01", "leader", "running"),
        member("pg02", "sync_standby", "streaming"),
        member("pg03", "replica", "streaming"),
    ];
    serde_json::from_value(json!({"members": members, "scope": "pgcm"})).expect("an answer")
}

fn dynamic(text: &str) -> Dynamic {
    serde_json::from_str(text).expect("a configuration")
}

fn walsender(name: &str, behind_bytes: u64) -> Walsender {
    let application = name.to_owned();
    Walsender { application, pid: 1, is_logical: false, is_backup: false, behind_bytes }
}

/// Settings for a Patroni with these answers.
async fn settings(answers: Router) -> Patroni {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move { axum::serve(listener, answers).await });
    Patroni {
        api: format!("http://{address}"),
        request_timeout: Span(hang_limit()),
        ..Patroni::default()
    }
}

/// The API of a Patroni with these answers.
async fn served(answers: Router) -> Arc<Api> {
    Arc::new(Api::new(&settings(answers).await).expect("no files"))
}

fn manager(api: &Arc<Api>, file: &Path) -> PatroniManager {
    let postgres = Postgres::new(PostgresOptions {
        socket_dir: PathBuf::new(),
        remote: None,
        address: None,
        port: 5432,
        user: String::new(),
        database: String::new(),
        query_timeout: Duration::from_secs(1),
    });
    PatroniManager::new("pg01".to_owned(), Arc::clone(api), Arc::new(postgres), file.to_owned())
}

#[test]
fn roles_become_what_pgcm_needs() {
    let seen = observation(&cluster(), &dynamic(r#"{"synchronous_mode": "quorum", "ttl": 30}"#));
    assert!(seen.is_primary("pg01") && seen.has_quorum());
    let shown: Vec<_> = seen.members.iter().map(|member| member.is_potential).collect();
    assert_eq!(shown, [false, false, true]);
    let seen = observation(&cluster(), &dynamic("{}"));
    assert!(!seen.members[2].is_potential);
}

#[test]
fn a_tag_or_a_stopped_server_makes_a_member_unfit() {
    let unfit = |tags, state: &str| {
        let mut member = cluster().members[1].clone();
        member.tags = serde_json::from_value(tags).expect("tags");
        state.clone_into(&mut member.state);
        obstacles::unfit(&member)
    };
    assert_eq!(unfit(json!({"nofailover": false, "clonefrom": true}), "streaming"), None);
    assert_eq!(unfit(json!({"failover_priority": 2}), "running"), None);
    // Patroni uses Python's idea of truth.
    for tags in
        [json!({"nofailover": true}), json!({"nofailover": "no"}), json!({"failover_priority": 0})]
    {
        assert!(unfit(tags.clone(), "streaming").is_some(), "{tags}");
    }
    assert!(unfit(json!({}), "crashed").expect("unfit").contains("state `crashed`"));
}

#[test]
fn a_standby_that_streams_from_another_one_is_as_patroni_says() {
    let tagged = |upstream: &str| {
        let mut cluster = cluster();
        for member in [0, 2] {
            cluster.members[member].tags.replicatefrom = json!(upstream);
        }
        "10.0.0.3".clone_into(&mut cluster.members[2].host);
        cluster
    };
    let cluster = tagged("pg02");
    let found = cascades(&cluster);
    let [Cascade { upstream, standby, .. }] = &found[..] else { panic!("{found:?}") };
    assert_eq!((upstream.as_str(), standby.name.as_str()), ("pg02", "pg03"));
    assert_eq!((standby.state.as_str(), standby.address), ("streaming", "10.0.0.3".parse().ok()));
    let seen = observation(&cluster, &dynamic("{}"));
    let unfit = seen.member("pg03").and_then(|member| member.unfit.clone()).expect("a reason");
    assert!(unfit.starts_with("pg03 streams from pg02, not from the primary"), "{unfit}");
    // Then it streams from the leader.
    for upstream in ["pg01", "pg03", "pg09"] {
        assert_eq!(cascades(&tagged(upstream)), [], "{upstream}");
    }
}

/// Patroni's store has only what a member has received.
#[tokio::test]
async fn a_standby_that_streams_from_another_one_is_asked_how_far_it_has_replayed() {
    let members = |headers: HeaderMap| async move {
        let host = headers["host"].to_str().expect("a host").to_owned();
        let member = |name: &str, role: &str, upstream: &str| {
            json!({
                "name": name, "role": role, "state": "running", "tags": {"replicatefrom": upstream},
                "api_url": format!("http://{host}/patroni")
            })
        };
        let primary = member("pg01", "leader", "");
        json!({"members": [primary, member("pg02", "replica", ""), member("pg03", "replica", "pg02")]})
            .to_string()
    };
    let answers = Router::new()
        .route("/cluster", get(members))
        .route("/config", get(|| async { "{}" }))
        .route("/patroni", get(|| async { r#"{"xlog": {"replayed_location": 4096}}"# }));
    let manager = manager(&served(answers).await, Path::new("/nowhere"));
    for (measure, expected) in [(true, Some(Lsn(4096))), (false, None)] {
        // A member that needs half a second to answer is left out.
        eventually("the replay is known as far as it was asked for", async || {
            let (_, found) = manager.observe_cascades(measure).await.expect("an answer");
            let found: Vec<_> =
                found.into_iter().map(|it| (it.standby.name, it.replayed)).collect();
            equal(found, [("pg03".to_owned(), expected)])
        })
        .await;
    }
}

#[test]
fn what_stands_in_the_way_is_named_with_a_remedy() {
    let checks = |cluster: &Cluster, config: &str| -> Vec<_> {
        let found = obstacles::of_cluster(cluster, &dynamic(config), "pg01", Some("pg02"));
        found
            .into_iter()
            .map(|finding| (finding.check.name().to_owned(), finding.severity))
            .collect()
    };
    let safe = r#"{"synchronous_mode": true, "failsafe_mode": true}"#;
    assert_eq!(checks(&cluster(), safe), []);
    let mut paused = cluster();
    paused.pause = true;
    assert_eq!(checks(&paused, safe), [("maintenance".to_owned(), Severity::Refuse)]);
    let mut restart = cluster();
    restart.members[1].pending_restart = json!(true);
    assert_eq!(checks(&restart, safe), [("pending-restart".to_owned(), Severity::Warn)]);
    restart.members[0].pending_restart = json!(true);
    let found = obstacles::of_cluster(&restart, &dynamic(safe), "pg01", Some("pg02"));
    let advised =
        found.iter().map(|finding| finding.to_string().contains("pgcm restart --pending"));
    assert_eq!(advised.collect::<Vec<_>>(), [false, true], "{found:?}");
    let mut scheduled = cluster();
    for member in &mut scheduled.members {
        member.scheduled_restart = json!({"schedule": "2026-12-24T03:00:00+01:00"});
    }
    let found = obstacles::of_cluster(&scheduled, &dynamic(safe), "pg01", Some("pg02"));
    let [Finding { message, remedy, severity: Severity::Warn, .. }] = &found[..] else {
        panic!("{found:?}")
    };
    assert!(remedy.contains("flush CLUSTER pg02 restart") && message.contains("03:00"));
    assert_eq!(checks(&cluster(), "{}"), [("failsafe-mode".to_owned(), Severity::Warn)]);
    let mut mixed = cluster();
    mixed.members[1].port = Some(5433);
    mixed.members[1].host = "elsewhere".to_owned();
    assert_eq!(checks(&mixed, safe), [("ports".to_owned(), Severity::Refuse)]);
    mixed.members[1].host = mixed.members[0].host.clone();
    assert_eq!(checks(&mixed, safe), [("patroni".to_owned(), Severity::Refuse)]);
    let mut headless = cluster();
    headless.members.remove(0);
    assert_eq!(checks(&headless, safe), [("no-primary".to_owned(), Severity::Refuse)]);
}

#[tokio::test]
async fn publishing_needs_only_the_roles() {
    let answer = json!({"members": [{"name": "pg01", "role": "leader"}]}).to_string();
    let api = served(Router::new().route("/cluster", get(move || async move { answer }))).await;
    let seen = manager(&api, Path::new("")).observe().await.expect("the roles");
    assert!(seen.is_primary("pg01"));
}

/// Its leader follows the primary of another cluster.
#[tokio::test]
async fn a_standby_cluster_is_healthy_without_a_primary() {
    let cluster = json!({"members": [{"name": "pg01", "role": "standby_leader"}]}).to_string();
    let answers = Router::new()
        .route("/cluster", get(move || async move { cluster }))
        .route("/config", get(|| async { "{}" }));
    let (seen, health) = manager(&served(answers).await, Path::new("")).health().await;
    let found = &health.components[0];
    assert_eq!((found.verdict, found.message.as_str()), (Verdict::Healthy, "standby cluster"));
    let address = "10.0.0.1".parse().expect("an address");
    let decision = decide(&seen.expect("the roles"), "pg01", address, Err("no answer"), false);
    assert_eq!(decision, Decision::NotPublished(NotPublished::StandbyCluster));
}

/// Otherwise a failover to a standby that is not synchronous yet would be refused.
#[tokio::test]
async fn the_last_configuration_counts_while_patroni_does_not_answer() {
    let member = json!({"name": "pg03", "role": "replica", "state": "streaming"});
    let cluster = json!({"members": [member]}).to_string();
    let is_asked = Arc::new(AtomicBool::new(false));
    let config = move || {
        let is_late = is_asked.swap(true, Ordering::Relaxed);
        async move {
            if is_late {
                Err(StatusCode::SERVICE_UNAVAILABLE)
            } else {
                Ok(r#"{"synchronous_mode": true}"#)
            }
        }
    };
    let answers = Router::new().route("/cluster", get(move || async move { cluster }));
    let manager = manager(&served(answers.route("/config", get(config))).await, Path::new(""));
    for _ in 0..2 {
        let seen = manager.observe().await.expect("the roles");
        assert!(seen.members[0].is_potential, "{seen:?}");
    }
}

#[test]
fn a_limit_for_stops_counts_under_both_names_and_the_newer_one_wins() {
    for (text, limits) in [
        ("{}", false),
        (r#"{"primary_stop_timeout": "30"}"#, true),
        (r#"{"master_stop_timeout": 30}"#, true),
        (r#"{"primary_stop_timeout": 0, "master_stop_timeout": 30}"#, false),
    ] {
        let dynamic: Dynamic = serde_json::from_str(text).expect("JSON");
        assert_eq!(dynamic.limits_stops(), limits, "{text}");
    }
}
