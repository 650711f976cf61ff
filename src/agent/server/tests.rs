//! Tests the API over real gRPC, on a free port.

use std::net::SocketAddr;

use pb::component::Verdict as Told;
use pgcm_postgres::standby::Standby;
use pgcm_system::log::discard;
use pgcm_testing::{Says, hang_limit};
use tonic::{Code, Status};

use crate::{
    agent::{fencing::LockSeen, server::*},
    checks::MoveParameters,
    model::{Finding, Inventory, Primary},
    rpc::{NO_PART, Peer, PeerError, PeerOptions, REASON, STALE_TOKEN},
    tls::tests::certificates,
};

struct Server {
    address: SocketAddr,
    gate: SharedGate,
    certificates: Arc<Certificates>,
    _switch: tokio_util::sync::DropGuard,
}

struct NothingFound;

#[tonic::async_trait]
impl Checks for NothingFound {
    async fn findings(&self, _: &MoveParameters) -> Vec<Finding> {
        Vec::new()
    }

    async fn inventory(&self, _: &MoveParameters) -> Inventory {
        Inventory::default()
    }

    async fn health(&self) -> Health {
        Health::default()
    }
}

/// Serves an agent without components. It knows a view with the standby pg02.
async fn start_server() -> Server {
    let any_port = "127.0.0.1:0".parse().expect("an address");
    let (log, certificates) = (discard(), certificates("pg01"));
    let listener = bind(any_port).await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let gate = SharedGate::default();
    let options = ApiOptions {
        host: "pg01".to_owned(),
        kind: AgentKind::Proxy,
        certificates: certificates.clone(),
        duplicate_name: None,
        suggestion: None,
    };
    let parts = Parts {
        pauser: None,
        follower: None,
        mover: None,
        promotion: None,
        authority: None,
        tasks: None,
        checks: Arc::new(NothingFound),
        view: Some(Arc::new(|| Some(view()))),
        gate: gate.clone(),
    };
    let stop = CancellationToken::new();
    let switch = stop.clone().drop_guard();
    tokio::spawn(run(listener, Api::new(options, parts, log.clone()), stop, log));
    Server { address, gate, certificates, _switch: switch }
}

fn view() -> ClusterView {
    ClusterView {
        system_identifier: "7".to_owned(),
        ..ClusterView::new(
            Primary {
                name: "pg01".to_owned(),
                address: "10.0.0.1".parse().expect("an address"),
                timeline: 1,
            },
            vec![Standby {
                name: "pg02".to_owned(),
                address: None,
                state: "streaming".to_owned(),
                sync_state: "sync".to_owned(),
                replay_lag_bytes: 0,
            }],
        )
    }
}

fn peer(server: &Server) -> Peer {
    let address = server.address.to_string();
    Peer::new("pg01/proxy", &address, "pg01", &options(server)).expect("a peer")
}

fn options(server: &Server) -> PeerOptions {
    PeerOptions { connect_limit: hang_limit(), certificates: server.certificates.clone() }
}

fn attempt(fencing_token: i64) -> Option<pb::Attempt> {
    Some(pb::Attempt { id: "a-1".to_owned(), fencing_token })
}

fn reason(status: &Status) -> &str {
    status.metadata().get(REASON).and_then(|reason| reason.to_str().ok()).unwrap_or_default()
}

#[tokio::test]
async fn questions_are_answered() {
    let server = start_server().await;
    let peer = peer(&server);
    let health = peer.health(hang_limit()).await.expect("health");
    assert_eq!((health.host.as_str(), health.kind.as_str()), ("pg01", "proxy"));
    assert_eq!((health.pauses, health.version.as_str()), (false, crate::version::get()));
    let certificate = health.components.last().expect("a component");
    assert_eq!((&*certificate.name, certificate.verdict()), ("certificate", Told::Healthy));
    let terms = pb::CheckRequest {
        pause_timeout_ms: 1,
        pause_expiry_ms: 2,
        target: "pg02".to_owned(),
        ..pb::CheckRequest::default()
    };
    peer.check(terms, hang_limit()).await.expect("checks");
}

fn pause(attempt: Option<pb::Attempt>, timeout_ms: u64, expiry_ms: u64) -> pb::PauseRequest {
    pb::PauseRequest { attempt, timeout_ms, expiry_ms, ..Default::default() }
}

#[tokio::test]
async fn bad_arguments_are_named_with_what_was_expected() {
    let server = start_server().await;
    let mut client = peer(&server).client();
    let nameless = Some(pb::Attempt { id: String::new(), fencing_token: 5 });
    for (request, told) in [
        (pause(None, 1, 2), "attempt is missing"),
        (pause(nameless, 1, 2), "attempt.id is 0 characters"),
        (pause(attempt(0), 1, 2), "attempt.fencing_token is 0; expected"),
        (pause(attempt(-3), 1, 2), "attempt.fencing_token is -3"),
        (pause(attempt(5), 1, 0), "expiry_ms is 0; expected 1 to 600000"),
        (pause(attempt(5), 1, 600_001), "expiry_ms is 600001; expected 1 to 600000"),
        (pause(attempt(5), 0, 2), "timeout_ms is 0; expected 1 to"),
        (pause(attempt(5), 2, 2), "timeout_ms is 2; expected less than expiry_ms (2)"),
        (pause(attempt(5), u64::MAX, u64::MAX), "expiry_ms is 18446744073709551615"),
    ] {
        told_of(client.pause(request).await.map(|_| ()), told);
    }
    let follow = |address: &str, timeout_ms| pb::FollowRequest {
        cluster: String::new(),
        resumes: false,
        attempt: attempt(5),
        address: address.to_owned(),
        timeout_ms,
    };
    for (request, told) in [
        (follow("", 1), "address is ``; expected an IP address"),
        (follow("pg01", 1), "address is `pg01`; expected an IP address"),
        (follow("10.0.0.1", 0), "timeout_ms is 0"),
    ] {
        told_of(client.follow(request).await.map(|_| ()), told);
    }
    let migrate = |target: &str, timeout_ms, constraint_lifetime_ms| pb::MigrateRequest {
        attempt: attempt(5),
        target: target.to_owned(),
        timeout_ms,
        constraint_lifetime_ms,
    };
    for (request, told) in [
        (migrate("pg09", 1, 1), "target is `pg09`; expected a connected standby (pg02)"),
        (migrate("pg01", 1, 1), "target is `pg01`; expected a connected standby (pg02)"),
        (migrate("", 0, 1), "timeout_ms is 0"),
        (migrate("", 1, 0), "constraint_lifetime_ms is 0"),
    ] {
        told_of(client.migrate(request).await.map(|_| ()), told);
    }
    let prepare = pb::PrepareRequest { attempt: attempt(5), timeout_ms: 0, ..Default::default() };
    told_of(client.prepare(prepare).await.map(|_| ()), "timeout_ms is 0");
    let settle = pb::SettleRequest { attempt: attempt(5), timeout_ms: 0 };
    told_of(client.settle(settle).await.map(|_| ()), "timeout_ms is 0");
    let terms = pb::CheckRequest {
        pause_timeout_ms: 2,
        pause_expiry_ms: 1,
        target: String::new(),
        ..pb::CheckRequest::default()
    };
    told_of(client.check(terms).await.map(|_| ()), "pause_timeout_ms is 2; expected less than");
    let backend = |pid, port| pb::Backend { pid, port };
    for (backends, told) in [
        (vec![], "backends is 0 long; expected 1 to 10000 backends"),
        (vec![backend(0, 5)], "backends is PID 0, port 5; expected a PID other than 0"),
        (vec![backend(7, 65_536)], "backends is PID 7, port 65536"),
    ] {
        let terminate = pb::TerminateRequest { attempt: attempt(5), backends, min_age_ms: 1 };
        told_of(client.terminate(terminate).await.map(|_| ()), told);
    }
    let backends = vec![backend(7, 5)];
    let terminate = pb::TerminateRequest { attempt: None, backends, min_age_ms: 1 };
    told_of(client.terminate(terminate).await.map(|_| ()), "attempt is missing");
    let nowhere = pb::UnmigrateRequest { attempt: None };
    told_of(client.unmigrate(nowhere).await.map(|_| ()), "attempt is missing");
}

fn told_of(result: Result<(), Status>, told: &str) {
    let status = result.expect_err(told);
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert!(status.message().contains(told), "`{}` does not say `{told}`", status.message());
}

#[tokio::test]
async fn a_stale_fencing_token_is_refused() {
    let server = start_server().await;
    let mut client = peer(&server).client();
    // An agent without the component still remembers tokens.
    let status = client.pause(pause(attempt(7), 1, 2)).await.expect_err("no part");
    assert_eq!(reason(&status), NO_PART);
    let status = client.pause(pause(attempt(6), 1, 2)).await.expect_err("stale");
    assert_eq!((status.code(), reason(&status)), (Code::FailedPrecondition, STALE_TOKEN));
    assert!(status.message().says("fencing_token is 6, expected at least 7"), "{status}");
    let backends = vec![pb::Backend { pid: 7, port: 5 }];
    let terminate = pb::TerminateRequest { attempt: attempt(6), backends, min_age_ms: 1 };
    let status = client.terminate(terminate).await.expect_err("stale");
    assert_eq!(reason(&status), STALE_TOKEN);
    server.gate.lock().observe_lock(LockSeen::Failover { token: 9 });
    let peer = peer(&server);
    let error = peer
        .resume(pb::ResumeRequest { attempt: attempt(8), ..Default::default() }, hang_limit())
        .await
        .expect_err("stale");
    assert!(matches!(error, PeerError::Stale { .. }), "{error}");
}

#[tokio::test]
async fn a_peer_tells_away_from_another_and_from_unwilling() {
    let server = start_server().await;
    let (address, ours) = (server.address.to_string(), options(&server));
    let health = async |address: &str, host: &str, options: &PeerOptions| {
        let peer = Peer::new("pg09/proxy", address, host, options).expect("a peer");
        peer.health(hang_limit()).await.expect_err("no answer")
    };
    let error = health("127.0.0.1:1", "pg01", &ours).await;
    assert!(matches!(error, PeerError::Unreachable { .. }), "nobody listens: {error}");
    let error = health(&address, "pg09", &ours).await;
    assert!(matches!(error, PeerError::OtherHost { .. }), "{error}");
    let others = PeerOptions { certificates: certificates("pg01"), ..ours.clone() };
    let error = health(&address, "pg01", &others).await;
    assert!(error.to_string().says("from different CAs"), "{error}");
    for nonsense in ["", "pg01", "pg01:port", "http://x:1/:2 "] {
        assert!(Peer::new("x", nonsense, "x", &ours).is_err(), "{nonsense}");
    }
}
