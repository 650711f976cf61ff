//! Who may ask an agent, and what a flood of questions costs. Real daemons, etcd and Postgres.

use std::{
    collections::HashMap,
    error::Error as _,
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::support::{
    certificates::{self, authority, channel, cluster_ca, days, signed, wish},
    daemon::{supervise, tools},
    etcd::start_etcd,
    eventually,
    postgres::{connect, start_postgres, value},
    process::Process,
};
use pgcm::{
    agents::protocol::{Peer, PeerOptions, pb},
    certificates::{CertificateFiles, Certificates, Loaded, issue::Wish},
    cluster::MASTER,
    etcd::Expect,
};
use pgcm_system::log::discard;
use pgcm_testing::hang_limit;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::{net::TcpStream, task::JoinSet};
use tonic::{Code, Request, Status, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

/// Every method that an agent has, as the path of its calls.
fn methods() -> Vec<String> {
    let described = FileDescriptorSet::decode(pb::DESCRIPTOR).expect("a descriptor");
    let mut found = Vec::new();
    for file in &described.file {
        for service in &file.service {
            let of = |method: &prost_types::MethodDescriptorProto| {
                format!("/{}.{}/{}", file.package(), service.name(), method.name())
            };
            found.extend(service.method.iter().map(of));
        }
    }
    assert!(found.contains(&"/pgcm.v1.Agent/Migrate".to_owned()), "{found:?}");
    found
}

/// Calls `method` with an empty message.
async fn call(channel: Channel, method: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let (path, codec) = (method.parse().expect("a path"), tonic_prost::ProstCodec::default());
    client.unary(Request::new(()), path, codec).await.map(|_: tonic::Response<()>| ())
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_no_certificate_for_calls_reaches_no_method_but_health() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let (ours, theirs) = (cluster_ca(), authority());
    let expired = signed(ours, &Wish { validity: days(-1), ..wish("ops") });
    let server_only = signed(ours, &Wish { may_call: false, ..wish("ops") });
    let foreign = signed(&theirs, &wish("ops"));
    let good = signed(ours, &wish("ops"));
    // A method that does not exist stands for one that somebody adds without a thought of who may call it.
    let new = ["/pgcm.v1.Agent/Added", "/pgcm.v2.Agent/Health", "/"].map(str::to_owned);
    for method in methods().iter().chain(&new) {
        let refused =
            call(channel(agent.api, ours, None), method).await.expect_err("no certificate");
        assert_eq!(refused.code(), Code::Unauthenticated, "{method}: {refused}");
        for (what, own) in
            [("expired", &expired), ("server only", &server_only), ("foreign", &foreign)]
        {
            let refused = call(channel(agent.api, ours, Some(own)), method).await;
            let refused = refused.expect_err(what);
            // By TLS: no call has begun.
            let is_cut =
                refused.source().is_some_and(|error| error.is::<tonic::transport::Error>());
            assert!(is_cut, "{method}, {what}: {refused:?}");
        }
        let served = call(channel(agent.api, ours, Some(&good)), method).await;
        let code = served.map_or_else(|status| status.code(), |()| Code::Ok);
        let by_the_service =
            [Code::Ok, Code::InvalidArgument, Code::FailedPrecondition, Code::Unimplemented];
        assert!(by_the_service.contains(&code), "{method} with a good certificate: {code:?}");
    }
    let mut health = HealthClient::new(channel(agent.api, ours, None));
    let service = "pgcm.v1.Agent".to_owned();
    let answer = health.check(HealthCheckRequest { service }).await.expect("open to all");
    assert_eq!(answer.into_inner().status, 1, "SERVING");
}

/// Processes that `parent` has started, and that these have.
fn descendants(parent: u32) -> usize {
    let mut parents = HashMap::new();
    for entry in fs::read_dir("/proc").expect("Linux").flatten() {
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        let pid = stat.split(' ').next().and_then(|pid| pid.parse::<u32>().ok());
        let of = stat.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(1)?.parse().ok());
        parents.extend(pid.zip(of));
    }
    let is_below = |pid: &&u32| {
        std::iter::successors(parents.get(pid), |pid| parents.get(pid)).any(|pid| *pid == parent)
    };
    parents.keys().filter(is_below).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_questions_starts_a_few_processes_and_connections() {
    const CLIENTS: u64 = 50;
    /// Of each client, however slow the machine is.
    const LEAST_CALLS: u64 = 20;
    let seconds = std::env::var("PGCM_FLOOD_S").ok().and_then(|text| text.parse().ok());
    let length = Duration::from_secs(seconds.unwrap_or(3));
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let sql = connect(postgres.port, "postgres").await.expect("Postgres answers");
    let count = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";
    let own = signed(cluster_ca(), &wish("ops"));
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let channel = channel(agent.api, cluster_ca(), Some(&own));
        clients.spawn(async move {
            let mut client = pb::agent_client::AgentClient::new(channel);
            let answers = async || client.clone().health(pb::HealthRequest {}).await;
            eventually("the client is connected", answers).await;
            let (mut asked, end) = (0, Instant::now() + length);
            while asked < LEAST_CALLS || Instant::now() < end {
                let terms = pb::CheckRequest {
                    // No two ask the same.
                    pause_timeout_ms: 1 + number,
                    pause_expiry_ms: 1000 + asked,
                    target: String::new(),
                };
                let mut other = client.clone();
                let both =
                    async { tokio::join!(client.check(terms), other.health(pb::HealthRequest {})) };
                // Gone before there is an answer: the call is reset.
                let _ = tokio::time::timeout(Duration::from_millis(20), both).await;
                asked += 1;
            }
            asked
        });
    }
    let flood = tokio::spawn(clients.join_all());
    let (mut processes, mut connections) = (0, 0);
    while !flood.is_finished() {
        processes = processes.max(descendants(agent.pid()));
        connections = connections.max(value(&sql, count).await.parse::<u32>().expect("a number"));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let asked: u64 = flood.await.expect("no panic").into_iter().sum();
    println!("{asked} calls reset: at most {processes} processes and {connections} connections");

    // Two looks at a time of each kind, and the one that publishes.
    assert!(processes <= 16, "{processes} processes at a time");
    assert!(connections <= 16, "{connections} connections at a time");
    agent.answers("/primary", 200, "primary").await;
    let options =
        PeerOptions { connect_limit: hang_limit(), certificates: certificates::of("ops") };
    let peer = Peer::new("pg01", &format!("127.0.0.1:{}", agent.api), "pg01", &options);
    peer.expect("a peer").health(hang_limit()).await.expect("an answer to who waits for it");
}

/// Anybody can open connections. Without a limit they would use up the file descriptors that the agent needs to
/// publish.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_to_the_api_do_not_stop_publishing() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let descriptors =
        || fs::read_dir(format!("/proc/{}/fd", agent.pid())).expect("readable").count();
    let before = descriptors();
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(TcpStream::connect(("127.0.0.1", agent.api)).await.expect("a connection"));
    }
    let (mut most, end) = (0, Instant::now() + Duration::from_secs(1));
    while Instant::now() < end {
        most = most.max(descriptors());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(most < before + 64, "{most} descriptors, {before} before");
    let etcd = server.client();
    let master = async || etcd.get(MASTER).await.expect("etcd answers");
    let old = eventually("the primary is published", master).await.create_revision;
    etcd.delete_if(MASTER, Expect::CreateRevision(old)).await.expect("deleted");
    eventually("the primary is published again", async || master().await.is_some()).await;
}

/// A statement may hold a password. What identifies a session is its PID.
#[tokio::test(flavor = "multi_thread")]
async fn the_text_of_a_statement_never_leaves_its_node() {
    const SECRET: &str = "hunter2";
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let sql = connect(postgres.port, "postgres").await.expect("Postgres answers");
    let pid = value(&sql, "SELECT pg_backend_pid()").await;
    let port = value(&sql, "SELECT client_port FROM pg_stat_activity WHERE pid = pg_backend_pid()");
    let port = port.await.parse().expect("a port");
    sql.batch_execute(&format!("BEGIN; CREATE ROLE app PASSWORD '{SECRET}'")).await.expect("begun");

    let options =
        PeerOptions { connect_limit: hang_limit(), certificates: certificates::of("ops") };
    let peer = Peer::new("pg01", &format!("127.0.0.1:{}", agent.api), "pg01", &options);
    let peer = peer.expect("a peer");
    let terms =
        pb::CheckRequest { pause_timeout_ms: 1000, pause_expiry_ms: 5000, target: String::new() };
    let check =
        async || format!("{:?}", peer.check(terms.clone(), hang_limit()).await.expect("findings"));
    eventually("the transaction is old enough to be reported", async || {
        check().await.contains("open-transactions")
    })
    .await;
    let checked = check().await;
    assert!(checked.contains(&pid), "{checked}");
    let health = format!("{:?}", peer.health(hang_limit()).await.expect("its health"));
    // A failover stores in etcd's history which transactions it ended.
    let attempt = pb::Attempt { id: "a".to_owned(), fencing_token: i64::MAX };
    let backend = pb::Backend { pid: pid.parse().expect("a PID"), port };
    let ended = peer.terminate(attempt, vec![backend], Duration::ZERO, hang_limit()).await;
    let ended = ended.expect("an answer");
    assert_eq!(ended.len(), 1, "{ended:?}");
    let mut told = vec![checked, health, format!("{ended:?}"), agent.log()];
    for page in ["/health", "/metrics", "/primary"] {
        told.push(agent.get(page).await.1);
    }
    let stored = server.client().get_prefix("").await.expect("all keys");
    told.extend(stored.entries.into_iter().map(|entry| entry.value));
    for text in told {
        assert!(!text.contains(SECRET), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_replaced_while_an_agent_serves() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let dir = tempfile::tempdir().expect("a directory");
    let files = certificates::write(dir.path(), cluster_ca(), &signed(cluster_ca(), &wish("ops")));
    let ours = Arc::new(Certificates::new(files, "ops", discard()));
    let health = async || {
        let options = PeerOptions { connect_limit: hang_limit(), certificates: ours.clone() };
        let peer = Peer::new("pg01", &format!("127.0.0.1:{}", agent.api), "pg01", &options);
        peer.expect("a peer").health(hang_limit()).await
    };
    health().await.expect("the first certificates");

    let new = authority();
    certificates::write(agent.dir(), &new, &signed(&new, &wish("pg01")));
    eventually("the agent shows its new one", async || health().await.is_err()).await;
    certificates::write(dir.path(), &new, &signed(&new, &wish("ops")));
    eventually("the caller shows its new one", async || health().await.is_ok()).await;

    // One that is not for this machine: the agent goes on with what it has.
    certificates::write(agent.dir(), &new, &signed(&new, &wish("pg02")));
    let told = async || {
        let components = health().await.expect("it answers all the while").components;
        let found = components.into_iter().find(|component| component.name == "certificate");
        found.expect("a component").message.contains("host.pem is not for `pg01`")
    };
    eventually("it is told", told).await;
    let words = "the new certificates cannot be used, the old ones stay in use";
    eventually("it is in the log", async || agent.log().contains(words)).await;
    let key = fs::read_to_string(agent.dir().join("host.key")).expect("a key");
    let secret = key.lines().nth(1).expect("a line of the key");
    assert!(!agent.log().contains(secret), "{}", agent.log());
}

#[tokio::test]
async fn a_ca_of_your_own_and_any_kind_of_key_will_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let openssl = |args: &str| {
        let log = dir.path().join("log");
        let place = |word: &str| match word.strip_prefix('@') {
            Some(name) => dir.path().join(name).display().to_string(),
            None => word.to_owned(),
        };
        let args: Vec<String> = args.split_whitespace().map(place).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        Process::start(Path::new("/usr/bin/openssl"), &args, &log, false).finish(&args.join(" "));
    };
    openssl("genrsa -out @root.key 2048");
    openssl("req -x509 -days 2 -subj /CN=root -key @root.key -out @root.pem");
    openssl("ecparam -name prime256v1 -genkey -noout -out @between.key");
    openssl(
        "req -x509 -days 2 -subj /CN=between -key @between.key -CA @root.pem -CAkey @root.key \
         -addext basicConstraints=critical,CA:TRUE -out @between.pem",
    );
    for (kind, make, begins) in [
        ("SEC1", "ecparam -name secp384r1 -genkey -noout -out @host.key", "BEGIN EC PRIVATE"),
        ("RSA", "genrsa -traditional -out @host.key 2048", "BEGIN RSA PRIVATE"),
        ("PKCS#8", "genpkey -algorithm ed25519 -out @host.key", "BEGIN PRIVATE"),
    ] {
        openssl(make);
        openssl(
            "req -x509 -days 2 -subj /CN=pg01 -key @host.key -CA @between.pem -CAkey @between.key \
             -addext subjectAltName=DNS:pg01 -addext basicConstraints=critical,CA:FALSE -out @own.pem",
        );
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).expect("readable");
        assert!(read("host.key").contains(begins), "{kind}");
        fs::write(dir.path().join("host.pem"), read("own.pem") + &read("between.pem"))
            .expect("writable");
        let [ca, certificate, key] =
            ["root.pem", "host.pem", "host.key"].map(|name| dir.path().join(name));
        let files = CertificateFiles { ca, certificate, key };
        let loaded = Loaded::read(&files, "pg01").unwrap_or_else(|error| panic!("{kind}: {error}"));
        loaded.verify("pg01").unwrap_or_else(|error| panic!("{kind}: {error}"));
        let certificates = Arc::new(Certificates::new(files, "pg01", discard()));
        let options = PeerOptions { connect_limit: hang_limit(), certificates };
        Peer::new("pg01", "127.0.0.1:1", "pg01", &options)
            .unwrap_or_else(|error| panic!("{kind}: {error}"));
    }
}
