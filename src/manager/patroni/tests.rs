mod members;
mod requests;
mod threads;

use std::{
    future::pending,
    io::Write,
    os::unix::{fs::PermissionsExt, net::UnixListener},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Instant,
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
use pgcm_system::stop_notice;
use pgcm_testing::{Says, blocking, equal, eventually, goal, hang_limit};
use reqwest::StatusCode;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
};

use super::*;
use crate::{
    agent::supervise::decision::{Decision, NotPublished, decide},
    config::{Patroni, section::Span},
    model::Severity,
    tls::issue::{Validity, authority},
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
fn a_setting_can_be_restored_if_somebody_removed_its_date() {
    let before = dynamic(r#"{"pgcm": {"synchronous_node_count": 1}}"#).before_pgcm;
    assert_eq!(before.expect("the old value").synchronous_node_count, json!(1));
}

#[tokio::test]
async fn a_strange_answer_is_not_silence() {
    let answers = Router::new().route("/cluster", get(|| async { "{}" }));
    let hangs = get(|| async { StatusCode::SERVICE_UNAVAILABLE });
    let api = served(answers.route("/liveness", hangs)).await;
    assert!(matches!(api.cluster().await, Err(PatroniError::Unreadable { .. })));
    let hangs = async || matches!(api.is_alive().await, Err(PatroniError::Hangs));
    eventually("its answer comes within the limit", hangs).await;
}

/// Debian 12 has this version. It would store the command and never run it.
#[tokio::test]
async fn a_patroni_that_does_not_know_before_stop_gets_no_command() {
    let version = get(|| async { r#"{"patroni": {"version": "3.0.2", "scope": "pgcm"}}"# });
    let config = patch(|| async { "{}" });
    let api = served(Router::new().route("/patroni", version).route("/config", config)).await;
    let error = api.set_before_stop(Some("pgcm before-stop")).await.expect_err("it is too old");
    assert!(error.to_string().starts_with("Patroni 3.0.2 does not know before_stop"), "{error}");
}

#[tokio::test]
async fn each_change_carries_the_password() {
    let directory = tempfile::tempdir().expect("made");
    let password_file = directory.path().join("password");
    std::fs::write(&password_file, "secret\n").expect("written");
    let mode = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(&password_file, mode).expect("set");
    let config = patch(|headers: HeaderMap| async move {
        let is_known =
            headers.get("authorization").is_some_and(|it| it == "Basic cGdjbTpzZWNyZXQ=");
        if is_known { StatusCode::OK } else { StatusCode::UNAUTHORIZED }
    });
    let nobody = settings(Router::new().route("/config", config)).await;
    let user = Patroni { username: "pgcm".to_owned(), password_file, ..nobody.clone() };
    Api::new(&user).expect("a password").wake().await.expect("let in");
    let error = Api::new(&nobody).expect("no files").wake().await.expect_err("refused");
    assert!(error.to_string().says("set patroni.username"), "{error}");
}

/// `openssl req -x509` makes such a certificate.
#[tokio::test]
async fn an_api_with_the_certificate_of_a_ca_is_named_with_the_remedy() {
    let directory = tempfile::tempdir().expect("made");
    let ca_file = directory.path().join("ca.pem");
    let validity = Validity { begins_unix_s: 0, ends_unix_s: 4_000_000_000 };
    let ca = authority(validity).expect("a CA");
    std::fs::write(&ca_file, &ca.certificate).expect("written");
    let own = CertificateDer::from_pem_slice(ca.certificate.as_bytes()).expect("a certificate");
    let key = PrivateKeyDer::from_pem_slice(ca.key.as_bytes()).expect("a key");
    let tls = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![own], key)
        .expect("a pair");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let api = format!("https://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("a caller");
        let _ = TlsAcceptor::from(Arc::new(tls)).accept(stream).await;
    });
    let api = Api::new(&Patroni {
        api,
        ca_file,
        request_timeout: Span(hang_limit()),
        ..Patroni::default()
    })
    .expect("usable files");
    let error = api.cluster().await.expect_err("refused");
    assert!(error.to_string().contains("basicConstraints=CA:FALSE"), "{}", chain(&error));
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
        let sender = Walsender {
            application: "pg03".to_owned(),
            pid: 1,
            is_logical: false,
            is_backup: false,
            behind_bytes,
        };
        node_count::of_all(&cluster(), &dynamic(config), &standbys, &[sender])
    };
    assert!(matches!(count("{}", 0), (2, None)));
    let (1, Some(late)) = count("{}", 1 << 30) else { panic!("commits would wait") };
    assert!(late.to_string().says("pg03, which lacks 1024 MB"), "{late}");
    let waits = r#"{"postgresql": {"parameters": {"synchronous_commit": "remote_apply"}}}"#;
    assert!(count(waits, 0).1.is_some());
}

#[test]
fn only_a_failover_keeps_all_standbys_synchronous() {
    let lock = |purpose: &str| {
        let attempt = json!({
            "id": "1", "holder": "app01", "purpose": purpose, "started_at": "", "step": "prepare",
            "pause_deadline_unix_ms": 0
        });
        node_count::is_of_failover(&attempt.to_string())
    };
    assert!(lock("failover"));
    assert!(!lock("./upgrade-os.sh"));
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
