//! What supervise has for Patroni, without Patroni: `tests/acceptance/patroni.rs` has a whole cluster.

use crate::support;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use axum::{Router, http::StatusCode, routing::get};
use pgcm::{
    config::{Patroni, section::Span},
    manager::{
        MoveRequest,
        patroni::{
            PatroniManager,
            api::{Api, PatroniError},
            hook::Hook,
        },
    },
    model::{
        attempt::{Attempt, FAILOVER, LOCK},
        cluster::{CLUSTER, ClusterView},
    },
    store::{Store, etcd::tls::Tls},
};
use pgcm_postgres::observer::Postgres;
use pgcm_system::{log::discard, stop_notice::ask};
use pgcm_testing::{equal, hang_limit};
use serde_json::{Value, json};
use support::{
    certificates::Authority,
    daemon::{Daemon, postgres_section},
    etcd::{EtcdServer, put, start_etcd, start_etcd_over_tls},
    eventually,
    postgres::{Postgres as Server, connect, start_postgres, start_standby},
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const LONG_AGO: &str = "2020-01-01T00:00:00Z";
const NEVER: &str = "2200-01-01T00:00:00Z";

/// Starts what answers `pgcm before-stop` where `server` runs, while pgcm's request to Patroni is open until then.
fn answer(
    server: &Server,
    etcd: &Arc<Store>,
    dir: &Path,
    until: &str,
) -> tokio_util::sync::DropGuard {
    let file = dir.join("request");
    let request = MoveRequest { target: "pg02".to_owned(), until: until.to_owned() };
    fs::write(&file, serde_json::to_string(&request).unwrap()).unwrap();
    let postgres = Postgres::new(server.options());
    let api = Arc::new(Api::new(&Patroni::default()).unwrap());
    let manager = PatroniManager::new("pg01".to_owned(), api, Arc::new(postgres), file);
    let hook = Hook {
        manager: Arc::new(manager),
        store: Arc::clone(etcd),
        interceptor: None,
        log: discard(),
    };
    let stop = CancellationToken::new();
    let switch = stop.clone().drop_guard();
    let socket = socket(dir);
    tokio::spawn(async move { hook.run(&socket, stop).await });
    switch
}

fn socket(dir: &Path) -> PathBuf {
    dir.join("before-stop")
}

/// Does what Patroni does before it stops Postgres. Returns whether supervise answered in time.
async fn call(dir: &Path) -> bool {
    let socket = socket(dir);
    tokio::task::spawn_blocking(move || ask(&socket, hang_limit()).is_ok()).await.unwrap()
}

async fn lock(etcd: &Store, purpose: &str, step: &str) {
    let attempt = Attempt { id: "1".to_owned(), ..Attempt::new("app01", purpose, step) };
    put(etcd, LOCK, &serde_json::to_string(&attempt).unwrap()).await;
}

/// When pgcm's request is over, and the purpose and the step of whoever holds the lock.
const NO_MOVES: [(&str, Option<(&str, &str)>); 6] = [
    (LONG_AGO, None),
    (NEVER, None),
    (LONG_AGO, Some((FAILOVER, "migrate"))),
    (NEVER, Some((FAILOVER, "pause"))),
    (NEVER, Some((FAILOVER, "unmigrate"))),
    (NEVER, Some(("./upgrade-os.sh", "migrate"))),
];

#[tokio::test]
async fn the_hook_stops_postgres_only_while_pgcm_moves_the_primary() {
    let (server, store) = tokio::join!(start_postgres(), start_etcd());
    let etcd = store.client();
    for (until, holder) in NO_MOVES {
        if let Some((purpose, step)) = holder {
            lock(&etcd, purpose, step).await;
        }
        let dir = tempfile::tempdir().unwrap();
        let _switch = answer(&server, &etcd, dir.path(), until);
        eventually("supervise answers", || call(dir.path())).await;
        assert!(connect(server.port, "postgres").await.is_ok(), "{until}, {holder:?}");
    }
    lock(&etcd, FAILOVER, "migrate").await;
    let dir = tempfile::tempdir().unwrap();
    let _switch = answer(&server, &etcd, dir.path(), NEVER);
    eventually("Postgres stops", || async {
        call(dir.path()).await;
        connect(server.port, "postgres").await.is_err()
    })
    .await;
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// With `restapi.verify_client`, Patroni demands what etcd demands here.
#[tokio::test]
async fn an_api_that_wants_a_certificate_is_shown_one() {
    let authority = Authority::new();
    let [server, own] = ["server", "pgcm"].map(|name| {
        authority.sign(name);
        (authority.certificate(name), authority.key(name))
    });
    let ca = authority.certificate("ca");
    let demand = ["--client-cert-auth", "--trusted-ca-file", text(&ca)];
    let identity = ["--cert-file", text(&server.0), "--key-file", text(&server.1)];
    let showing = Tls::trusting(&ca).unwrap().showing(&own.0, &own.1).unwrap();
    let server = start_etcd_over_tls(&[&demand[..], &identity].concat(), showing).await;

    let section = Patroni {
        api: server.url(),
        ca_file: ca,
        cert_file: own.0,
        key_file: own.1,
        request_timeout: Span(hang_limit()),
        ..Patroni::default()
    };
    let cluster = async |section: Patroni| Api::new(&section).unwrap().cluster().await;
    // It lets pgcm in, but has no such page.
    let found = cluster(section.clone()).await;
    assert!(matches!(found, Err(PatroniError::Refused { .. })), "{found:?}");
    let nobody = Patroni { cert_file: PathBuf::new(), ..section.clone() };
    let other = Authority::new();
    let stranger = Patroni { ca_file: other.certificate("ca"), ..section };
    for section in [nobody, stranger] {
        let found = cluster(section).await;
        assert!(matches!(found, Err(PatroniError::Silent { .. })), "{found:?}");
    }
}

/// The members that Patroni reports. With null it fails, as it does while its store is down.
type Members = Arc<Mutex<Value>>;

/// A supervise of `postgres`, which is pg01 of a Patroni with these `members`.
async fn supervise(etcd: &EtcdServer, postgres: &Server, members: &Members) -> Daemon {
    let members = Arc::clone(members);
    let cluster = move || {
        let answer = match &*members.lock().unwrap() {
            Value::Null => Err(StatusCode::SERVICE_UNAVAILABLE),
            members => Ok(json!({"members": members}).to_string()),
        };
        async move { answer }
    };
    let answers =
        Router::new().route("/cluster", get(cluster)).route("/config", get(|| async { "{}" }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, answers).await });
    let sections = format!(
        "[patroni]\napi = \"http://{address}\"\npoll-interval = \"100ms\"\n{}",
        postgres_section(postgres)
    );
    Daemon::start("supervise", etcd, &sections, Path::new("/nonexistent"))
}

/// pg01 and pg02 with these roles.
fn members(roles: [&str; 2]) -> Value {
    let [one, two] = roles;
    json!([
        {"name": "pg01", "role": one, "state": "running"},
        {"name": "pg02", "role": two, "state": "running"}
    ])
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_outage_takes_no_role_from_a_server_of_patroni() {
    let primary = start_postgres().await;
    let standby = start_standby(&primary, "pg02").await;
    for (postgres, roles, page) in [
        (&primary, ["leader", "replica"], "/primary"),
        (&standby, ["replica", "leader"], "/standby"),
    ] {
        let mut etcd = start_etcd().await;
        let known = Members::new(Mutex::new(members(roles)));
        let supervise = supervise(&etcd, postgres, &known).await;
        supervise.answers(page, 200, "").await;
        *known.lock().unwrap() = Value::Null;
        etcd.stop();
        supervise.metric_is("pgcm_cluster_quorum", |quorum| quorum < 0.5).await;
        supervise.answers(page, 200, "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_do_not_read_from_a_standby_with_the_tag_noloadbalance() {
    let (of_primary, of_standby) = (start_etcd().await, start_etcd().await);
    let primary = start_postgres().await;
    let standby = start_standby(&primary, "pg02").await;
    let known = [["leader", "replica"], ["replica", "leader"]]
        .map(|roles| Members::new(Mutex::new(members(roles))));
    let _publisher = supervise(&of_primary, &primary, &known[0]).await;
    let watcher = supervise(&of_standby, &standby, &known[1]).await;
    let etcd = of_primary.client();
    let has_readers = async || {
        let entry = etcd.get(CLUSTER).await.unwrap();
        let view = entry.and_then(|it| serde_json::from_str::<ClusterView>(&it.value).ok());
        view.map(|view| !view.readers.is_empty())
    };
    eventually("clients read there", async || equal(has_readers().await, Some(true))).await;
    watcher.answers("/standby", 200, "standby").await;
    for (members, standby) in known.iter().zip([1, 0]) {
        members.lock().unwrap()[standby]["tags"] = json!({"noloadbalance": true});
    }
    eventually("no client reads there", async || equal(has_readers().await, Some(false))).await;
    watcher.answers("/standby", 503, "not for clients").await;
    assert!(watcher.metric("pgcm_postgres_standby").await > 0.5, "it would count as lost");
}
