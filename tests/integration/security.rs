//! Each test tries to use a security hole that was closed. Its comment begins with the promise.

mod owners;
mod tokens;

use std::{
    collections::HashMap,
    error::Error as _,
    fs,
    os::unix::fs::{DirBuilderExt, chown},
    path::Path,
    time::{Duration, Instant},
};

use pgcm::{
    exit::Exit, model::finding::Severity, operation::options::OperationOptions, rpc::pb,
    tls::issue::Wish,
};
use pgcm_pacemaker::failure_note::{FailedAction, STATE_DIR};
use pgcm_postgres::{
    observer::{LocalPostgres, Postgres},
    terminated::Backend,
};
use pgcm_testing::{Says, ends, hang_limit};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    task::JoinSet,
};
use tonic::{Code, Request, Status, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::{
    registrations::{redirect, register_at},
    support::{
        certificates::{authority, channel, cluster_ca, days, signed, wish},
        daemon::{supervise, tools},
        etcd::start_etcd,
        eventually,
        failover::{is_locked, options, refusal, run, start, told},
        fake_cluster::FakeCluster,
        pgcm::Pgcm,
        postgres::{connect, start_postgres, value},
    },
};

/// Functions, operators and settings of other roles have no effect on pgcm's SQL sessions.
#[tokio::test]
async fn no_function_operator_or_setting_of_others_reaches_a_session() {
    let server = start_postgres().await;
    // Has read its settings before they are changed.
    let client = connect(server.port, "postgres").await.expect("connected");
    client.batch_execute(include_str!("../data/traps.sql")).await.expect("traps");

    let asked = Postgres::new(server.options());
    let facts = asked.facts().await.expect("facts");
    assert!(facts.writable && facts.timeline == 1, "{facts:?}");
    client.batch_execute("begin; select pg_catalog.txid_current()").await.expect("begun");
    let mut open = asked.sessions().await.expect("a list");
    open.retain(|it| it.transaction().is_some());
    assert_eq!(open.len(), 1, "{open:?}");
    let nobody = [Backend { pid: 1, port: 1 }];
    assert_eq!(asked.terminate(&nobody, Duration::ZERO).await.expect("nobody"), []);
    client.batch_execute("commit").await.expect("ended");
    asked.burdens().await.expect("burdens");
    asked.delays().await.expect("delays");
    asked.walsenders().await.expect("walsenders");
    asked.sessions().await.expect("sessions");
    asked.commits().await.expect("commits");
    asked.slots().await.expect("slots");
    asked.missing_files().await.expect("files");
    asked.unawaited_commits().await.expect("commits");
    asked.data_directory().await.expect("a directory");
    // Takes longer than what the role's statements may.
    client
        .batch_execute("create table public.big as select n from generate_series(1, 100000) n")
        .await
        .expect("made");
    asked.checkpoint(hang_limit()).await.expect("done");
    let seen = "select pg_catalog.string_agg(what || ' as ' || who, ', ') from public.seen";
    assert_eq!(value_or_null(&client, seen).await, None);
}

async fn value_or_null(client: &tokio_postgres::Client, query: &str) -> Option<String> {
    let rows = client.query(query, &[]).await.expect("an answer");
    rows[0].get(0)
}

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

/// Calls without a certificate are rejected.
#[tokio::test(flavor = "multi_thread")]
async fn who_has_no_certificate_for_calls_reaches_no_method_but_health() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let (ours, theirs) = (cluster_ca(), authority());
    let expired = signed(ours, &Wish { validity: days(-1), ..wish("ops") });
    let server_only = signed(ours, &Wish { may_call: false, ..wish("ops") });
    let foreign = signed(&theirs, &wish("ops"));
    let good = signed(ours, &wish("ops"));
    let marked = signed(ours, &wish(pgcm::tls::issue::SERVER_ONLY));
    // A method that does not exist stands for one that somebody adds without a thought of who may call it.
    let new = ["/pgcm.v1.Agent/Added", "/pgcm.v2.Agent/Health", "/"].map(str::to_owned);
    for method in methods().iter().chain(&new) {
        for own in [None, Some(&marked)] {
            let refused = call(channel(agent.api, ours, own), method)
                .await
                .expect_err("no caller's certificate");
            assert_eq!(refused.code(), Code::Unauthenticated, "{method}: {refused}");
        }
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

/// A flood of calls leaves no processes or connections behind.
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
                    ..pb::CheckRequest::default()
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
    agent.peer().health(hang_limit()).await.expect("an answer to who waits for it");
}

/// pgcm calls no machine that only etcd vouches for.
#[tokio::test]
async fn an_agent_that_etcd_says_is_on_another_machine_is_not_called() {
    let (_process, etcd, cluster) = start().await;
    redirect(&etcd, "app01/proxy", "pg01/proxy").await;
    let words = refusal(&etcd, options("one"), "agent-address").await;
    let expected = "another machine answers at the address of app01/proxy";
    assert!(words.starts_with(expected) && words.contains("node.address"), "{words}");
    // By its own registration, once; never for app01's.
    let asked = cluster.calls().iter().filter(|call| *call == "pg01/proxy health").count();
    assert_eq!(asked, 1, "{:?}", cluster.calls());
    assert!(cluster.changes().is_empty() && !is_locked(&etcd).await);
}

/// pgcm sends no secret to a machine that only etcd vouches for.
///
/// Anybody with write access to etcd can register an address.
#[tokio::test]
async fn a_stranger_at_a_registered_address_reads_nothing_but_a_tls_handshake() {
    let (_process, etcd, _cluster) = start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    register_at(&etcd, "app01/proxy", address.into()).await;
    let dry = OperationOptions { dry_run: true, ..options("one") };
    let stranger = async move {
        let (mut caller, _) = listener.accept().await.expect("a connection");
        // It says nothing, so the caller gives up.
        caller.shutdown().await.expect("closed");
        let mut read = Vec::new();
        caller.read_to_end(&mut read).await.expect("readable");
        read
    };
    let (report, read) = tokio::join!(run(&etcd, dry), ends("it is called", stranger));
    assert_eq!(report.exit, Exit::Refused, "{report}");
    // Type and version of a TLS record: a handshake. Its length covers all that was sent.
    let [22, 3, _, high, low, rest @ ..] = &read[..] else { panic!("no handshake: {read:?}") };
    assert_eq!(usize::from(u16::from_be_bytes([*high, *low])), rest.len(), "and more");
}

/// Statements stay on their node.
///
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

    let peer = agent.peer();
    let terms = pb::CheckRequest {
        pause_timeout_ms: 1000,
        pause_expiry_ms: 5000,
        target: String::new(),
        ..pb::CheckRequest::default()
    };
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

/// Commands stay on their node, and text from the network cannot control a terminal.
#[tokio::test(flavor = "multi_thread")]
async fn commands_are_shown_on_their_own_node_alone_and_only_if_root_wrote_them() {
    let server = start_etcd().await;
    let pgcm = Pgcm::new(&server);
    // The file is named after the resource, and other tests must not find it.
    pgcm.set("[pacemaker]\nresource = \"Planted\"");
    let cluster = FakeCluster::start(server.client()).await;
    for node in ["pg01", "pg02"] {
        cluster.has_failed(pb::FailedAction {
            node: node.to_owned(),
            action: "start".to_owned(),
            reason: "diverged\n      planted \u{1b}[2J\u{202e}".to_owned(),
            has_commands: true,
        });
    }
    let status = || {
        let (status, stdout, stderr) = pgcm.ask(&["status"]);
        assert_eq!(status, 0, "{stderr}");
        stdout
    };
    let reason = "start failed: diverged\\n      planted \\u001b[2J\\u202e\n";
    let elsewhere =
        format!("  pg02: {reason}  hint: run `pgcm status` as root on pg02 to see the commands\n");
    let shown = status();
    assert!(shown.contains(&elsewhere) && shown.contains(&format!("  pg01: {reason}")), "{shown}");

    let note = FailedAction {
        node: "pg01".to_owned(),
        action: "start".to_owned(),
        reason: "diverged".to_owned(),
        commands: vec!["pg_rewind --here".to_owned()],
    };
    let place = Path::new(STATE_DIR).join("pgcm-Planted.failure");
    fs::DirBuilder::new().recursive(true).mode(0o755).create(STATE_DIR).expect("made");
    fs::write(&place, serde_json::to_string(&note).expect("JSON")).expect("written");
    let shown = status();
    assert!(shown.says("on pg01; run there:\n      pg_rewind --here\n"), "{shown}");
    assert!(shown.contains(&elsewhere), "{shown}");

    // Whoever may write there as another user must not have root run anything.
    chown(&place, Some(65534), None).expect("given away");
    let shown = status();
    fs::remove_file(&place).expect("removed");
    assert!(shown.says("hint: the commands cannot be shown: "), "{shown}");
    assert!(!shown.contains("pg_rewind"), "{shown}");
}

/// A wrong clock stops a failover before it holds clients.
#[tokio::test]
async fn a_clock_that_is_a_minute_ahead_refuses_before_anybody_is_held() {
    let (_process, etcd, cluster) = start().await;
    // A slow answer hides a part of the difference.
    cluster.clock_is_ahead("pg02", 69_000);
    let [move_timeout, constraint_lifetime] = [20, 60].map(Duration::from_secs);
    let usual = OperationOptions { move_timeout, constraint_lifetime, ..options("one") };
    for dry_run in [true, false] {
        let words = refusal(&etcd, OperationOptions { dry_run, ..usual.clone() }, "clocks").await;
        assert!(words.starts_with("the clock of pg02 is 6"), "{words}");
        assert!(words.says(" s ahead of the clock of pg01: Pacemaker could treat"), "{words}");
    }
    assert_eq!(cluster.changes(), [""; 0], "nobody was held");
    // Neither of these takes part in the move of the role.
    cluster.clock_is_ahead("pg02", 0);
    cluster.clock_is_ahead("app01", -69_000);
    let report = run(&etcd, usual).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    let words = told(&report, "clocks", Severity::Warn);
    assert!(words.says(" s ahead of the clock of app01: logs and times are misleading"), "{words}");
}
