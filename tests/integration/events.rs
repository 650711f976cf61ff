//! Events of a cluster that is kept in memory: etcd and the commands are real.

use std::{fs, path::Path, sync::Arc};

use pgcm::{
    config::{Config, EventCommand, section::Span},
    event_command::run as run_command,
    events::deliver::{DELIVERER, Deliverer, EventMetrics},
    exit::Exit,
    metrics::Metrics,
    model::event::{Event, EventKind, JOURNAL},
    store::Store,
};
use pgcm_system::log::discard;
use pgcm_testing::{equal, hang_limit};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use crate::{
    checks::scene,
    support::{
        NEVER, certificates, eventually,
        failover::{options, run, start},
        stage::{HEALTHY, Scene, manager},
    },
};

/// A machine that delivers events.
pub(crate) struct Machine {
    task: JoinHandle<()>,
    _switch: tokio_util::sync::DropGuard,
}

/// A section that runs `script` for each event. `$0` in it is `file`.
fn section(script: &str, file: &Path) -> EventCommand {
    let file = file.to_str().expect("UTF-8");
    let command = ["sh", "-c", script, file].map(str::to_owned).to_vec();
    EventCommand { command, timeout: Span(NEVER), ..EventCommand::default() }
}

impl Machine {
    pub(crate) fn start(etcd: &Arc<Store>, node: &str, script: &str, file: &Path) -> Self {
        Self::with(etcd, node, vec![section(script, file)])
    }

    fn with(etcd: &Arc<Store>, node: &str, events: Vec<EventCommand>) -> Self {
        Self::seeing(scene(HEALTHY, &[]), etcd, node, events)
    }

    fn seeing(scene: Scene, etcd: &Arc<Store>, node: &str, events: Vec<EventCommand>) -> Self {
        let deliverer = Deliverer {
            config: Config { events, ..Config::default() },
            node: node.to_owned(),
            manager: manager("pg01", scene),
            store: Arc::clone(etcd),
            certificates: certificates::of("ops"),
            metrics: EventMetrics::new(&Metrics::default()),
            log: discard(),
        };
        let stop = CancellationToken::new();
        let switch = stop.clone().drop_guard();
        Self { task: tokio::spawn(deliverer.run(stop)), _switch: switch }
    }
}

/// The events that a command has written to `file`, one in each line.
pub(crate) fn told(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

async fn journal(etcd: &Store) -> Option<Value> {
    let entry = etcd.get(JOURNAL).await.expect("etcd answers")?;
    Some(serde_json::from_str(&entry.value).expect("JSON"))
}

/// Waits until some machine knows the cluster. What happened before is not an event.
pub(crate) async fn is_watched(etcd: &Store) {
    eventually("the cluster is known", async || journal(etcd).await.is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_is_reported_in_order_by_one_machine() {
    let (_server, etcd, _cluster) = start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("told");
    let write = "{ cat; echo; } >> \"$0\"";
    let _machines = ["pg01", "pg02"].map(|node| Machine::start(&etcd, node, write, &file));
    is_watched(&etcd).await;
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    eventually("all is reported", async || told(&file).len() >= 3).await;
    let told = told(&file);
    let names: Vec<&Value> = told.iter().map(|event| &event["event"]).collect();
    assert_eq!(names, ["failover-began", "primary-changed", "failover-ended"], "{told:?}");
    assert!(told.is_sorted_by_key(|event| event["id"].as_u64()), "{told:?}");
    let held = report.clients_held_ms.expect("clients were held").to_string();
    for (event, fact, expected) in
        [(1, "new_primary", "pg02"), (1, "planned", "yes"), (2, "clients_held_ms", held.as_str())]
    {
        assert_eq!(told[event][fact], expected, "{told:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_whose_machine_dies_is_delivered_by_another_one() {
    let (_server, etcd, cluster) = start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let [begun, done] = ["begun", "done"].map(|name| dir.path().join(name));
    let hang = "{ cat; echo; } >> \"$0\"; exec sleep 600";
    let first = Machine::start(&etcd, "pg01", hang, &begun);
    is_watched(&etcd).await;
    cluster.move_primary("pg02").await;
    eventually("the command runs", async || equal(told(&begun).len(), 1)).await;
    first.task.abort();
    let _second = Machine::start(&etcd, "pg02", "{ cat; echo; } >> \"$0\"", &done);
    eventually("another machine runs it", async || equal(told(&done).len(), 1)).await;
    assert_eq!(told(&done), told(&begun), "the ID is the same");
    assert_eq!(told(&done)[0]["text"], "pg02 replaced pg01 as the primary");
}

/// It would never notice that the primary is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_machine_whose_cluster_manager_is_stopped_lets_another_one_deliver() {
    let (_server, etcd, _cluster) = start().await;
    let sections = || vec![section("true", Path::new("unused"))];
    let stopped = scene(HEALTHY, &[]);
    stopped.set(|world| world.crm_mon = (102, String::new()));
    let _first = Machine::seeing(stopped, &etcd, "pg03", sections());
    is_watched(&etcd).await;
    let _second = Machine::with(&etcd, "pg02", sections());
    eventually("the other one delivers", async || {
        let lock = etcd.get(DELIVERER).await.expect("etcd answers");
        lock.is_some_and(|lock| lock.value.contains("\"holder\":\"pg02\""))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_is_tried_again_with_the_same_event() {
    let (_server, etcd, cluster) = start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("told");
    let fail_once = "{ cat; echo; } >> \"$0\"; test \"$(wc -l < \"$0\")\" -eq 2";
    let _machine = Machine::start(&etcd, "pg01", fail_once, &file);
    is_watched(&etcd).await;
    cluster.move_primary("pg02").await;
    eventually("it is tried again", async || equal(told(&file).len(), 2)).await;
    let is_done = async || {
        journal(&etcd).await.is_some_and(|it| it["pending"].as_array().is_some_and(Vec::is_empty))
    };
    eventually("it is not pending any more", is_done).await;
    let told = told(&file);
    assert_eq!((told.len(), &told[0]), (2, &told[1]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_delays_no_other_section() {
    let (_server, etcd, cluster) = start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let [failing, working] = ["failing", "working"].map(|name| dir.path().join(name));
    let sections = vec![
        section("{ cat; echo; } >> \"$0\"; exit 1", &failing),
        section("{ cat; echo; } >> \"$0\"", &working),
    ];
    let _machine = Machine::with(&etcd, "pg01", sections);
    is_watched(&etcd).await;
    for (node, count) in [("pg02", 1), ("pg01", 2)] {
        cluster.move_primary(node).await;
        eventually("it is reported", async || equal(told(&working).len(), count)).await;
    }
    eventually("the other one is tried", async || !told(&failing).is_empty()).await;
    let (failed, first) = (told(&failing), told(&working).remove(0));
    assert!(failed.iter().all(|event| *event == first), "{failed:?}");
}

/// The command in an example, with other values in place of some.
fn example(name: &str, changes: &[(&str, &str)]) -> EventCommand {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("config/examples/events");
    let mut text = fs::read_to_string(examples.join(name)).expect("an example");
    for (old, new) in changes {
        assert!(text.contains(old), "{name} has no {old}");
        text = text.replace(old, new);
    }
    let mut config: Config = toml::from_str(&text).expect("a valid configuration");
    EventCommand { timeout: Span(hang_limit()), ..config.events.remove(0) }
}

/// What one HTTP client sends. It ends with JSON.
async fn posted(listener: TcpListener) -> String {
    let (mut stream, _) = listener.accept().await.expect("a client");
    let (mut said, mut part) = (String::new(), [0; 4096]);
    while !said.ends_with('}') {
        let length = stream.read(&mut part).await.expect("a request");
        assert!(length > 0, "it ends too early: {said}");
        said.push_str(&String::from_utf8_lossy(&part[..length]));
    }
    let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    stream.write_all(answer).await.expect("answered");
    said
}

/// What one SMTP client sends.
async fn mailed(listener: TcpListener) -> String {
    let (stream, _) = listener.accept().await.expect("a client");
    let mut stream = BufReader::new(stream);
    stream.write_all(b"220 test\r\n").await.expect("greeted");
    let (mut said, mut is_data) = (String::new(), false);
    loop {
        let mut line = String::new();
        let length = stream.read_line(&mut line).await.expect("a line");
        assert!(length > 0, "it ends too early: {said}");
        said.push_str(&line);
        let is_end = line.trim_end() == ".";
        if is_data && !is_end {
            continue;
        }
        is_data = line.trim_end() == "DATA";
        let answer = if is_data { "354 go on\r\n" } else { "250 OK\r\n" };
        stream.write_all(answer.as_bytes()).await.expect("answered");
        if line.starts_with("QUIT") {
            return said;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_reach_a_chat_grafana_and_a_mail_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let secret = dir.path().join("secret");
    let secret = secret.to_str().expect("UTF-8");
    let event = Event::new(EventKind::StandbyLost, "pg02 is lost", [("node", "pg02")]);
    let event = Event { id: 17, ..event };
    let listen = async || TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    for name in ["chat", "grafana"] {
        let listener = listen().await;
        let address = listener.local_addr().expect("bound");
        fs::write(secret, format!("url = \"http://{address}/here\"\n")).expect("writable");
        let place = format!("/etc/pgsql-cluster-manager/{name}");
        let command =
            example(&format!("{name}.toml"), &[(&format!("\"{place}\""), &format!("{secret:?}"))]);
        let (result, said) = tokio::join!(run_command(&command, &event), posted(listener));
        result.expect("posted");
        let (head, body) = said.split_once("\r\n\r\n").expect("a body");
        assert!(head.starts_with("POST /here"), "{head}");
        assert_eq!(body, event.message());
    }
    let listener = listen().await;
    let server = format!("smtp://{}", listener.local_addr().expect("bound"));
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/config/examples/events/pgcm-mail");
    let changes = [("/usr/local/bin/pgcm-mail", script), ("smtp://mail.example.com", &*server)];
    let command = example("mail.toml", &changes);
    let (result, said) = tokio::join!(run_command(&command, &event), mailed(listener));
    result.expect("sent");
    for line in ["RCPT TO:<oncall@example.com>", "Message-ID: <17@pgcm>", "pg02 is lost"] {
        assert!(said.lines().any(|it| it == line), "{line} is not in:\n{said}");
    }
}
