//! How the steps during which clients wait grow with the number of proxies.
//!
//! The proxies are real processes, and so are etcd, the first proxy's PgBouncer and the Postgres
//! behind it, for whose pools all clients wait. The other PgBouncers' consoles and the nodes' agents
//! are simulated. PGCM_PROXIES in the environment names other numbers of proxies (`make bench`).
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::support;

use std::{
    cell::Cell,
    fmt::Write as _,
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm::{
    exit::Exit,
    operation::{driver::report::Report, options::OperationOptions},
    pgbouncer::shown::Flow,
    store::Store,
};
use pgcm_testing::{
    commits::{longest_gap, recovery_ms},
    eventually_within, goal,
};

use serde_json::{Value, json};
use support::{
    certificates,
    daemon::start_configured,
    etcd::EtcdServer,
    eventually,
    failover::{options, run, start},
    fake_cluster::{FakeCluster, address},
    fake_console::FakeConsole,
    pgbouncer::{Pgbouncer, settings, start_unrouted},
    postgres::{Postgres, connect, start_postgres},
    process::Process,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep},
};

const DATABASES: usize = 50;
const WAITING_CLIENTS: usize = 1_000;
/// The ordinary client works this long before a failover, and after it.
const AROUND: Duration = Duration::from_secs(2);
const HELD_GOAL: Duration = Duration::from_secs(3);
/// How far beyond linear growth a step may seem to grow on a machine that others use, too. Four times
/// as many proxies in quadratic time would be four times beyond it.
const NOISE: u32 = 2;

/// What a proxy commands.
enum Bouncer {
    Real(Pgbouncer),
    Simulated(FakeConsole),
}

impl Bouncer {
    /// Whether all of its databases are at `host`, and its clients flow.
    async fn serves(&self, host: &str) -> bool {
        match self {
            Self::Simulated(console) => {
                assert_eq!(
                    console.unknown(),
                    [].into(),
                    "teach the simulated console these commands"
                );
                console.databases_at(host) == DATABASES && !console.is_paused()
            }
            Self::Real(pgbouncer) => {
                let Ok(session) = pgbouncer.console().connect().await else { return false };
                let databases = session.databases().await.unwrap_or_default();
                databases.len() == DATABASES
                    && databases.iter().all(|database| database.host.as_deref() == Some(host))
                    && session.flow().await.is_ok_and(|flow| flow == Flow::Active)
            }
        }
    }
}

/// A `pgcm proxy` of its own, and its PgBouncer.
struct Host {
    bouncer: Bouncer,
    _proxy: Process,
    _dir: tempfile::TempDir,
}

impl Host {
    /// With a real PgBouncer in front of `postgres`.
    async fn real(etcd: &EtcdServer, postgres: &Postgres) -> Self {
        let extra = "default_pool_size = 1\nmax_client_conn = 2000";
        let pgbouncer = start_unrouted(extra).await;
        let rest = settings(pgbouncer.dir(), pgbouncer.port, extra);
        let (socket, file) = (pgbouncer.socket(), pgbouncer.file.clone());
        let dir = tempfile::tempdir().unwrap();
        let proxy = start_proxy(0, etcd, &dir, &databases(postgres.port, &rest), &socket, &file);
        Self { bouncer: Bouncer::Real(pgbouncer), _proxy: proxy, _dir: dir }
    }

    fn simulated(number: usize, etcd: &EtcdServer) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (socket, file) = (dir.path().join("console"), dir.path().join("pgbouncer.ini"));
        let console = FakeConsole::start(&socket, file.clone(), WAITING_CLIENTS);
        let template = databases(5432, "[pgbouncer]\n");
        let proxy = start_proxy(number, etcd, &dir, &template, &socket, &file);
        Self { bouncer: Bouncer::Simulated(console), _proxy: proxy, _dir: dir }
    }

    fn port(&self) -> u16 {
        match &self.bouncer {
            Bouncer::Real(pgbouncer) => pgbouncer.port,
            Bouncer::Simulated(_) => panic!("nobody connects to a simulated PgBouncer"),
        }
    }
}

/// A template with all databases at the primary.
fn databases(port: u16, rest: &str) -> String {
    let mut text = String::from("[databases]\n");
    for number in 0..DATABASES {
        let _ = writeln!(text, "app{number} = host={{{{.Host}}}} port={port} dbname=postgres");
    }
    format!("{text}\n{rest}")
}

fn start_proxy(
    number: usize,
    etcd: &EtcdServer,
    dir: &tempfile::TempDir,
    template_text: &str,
    socket: &Path,
    file: &Path,
) -> Process {
    let template = dir.path().join("template");
    fs::write(&template, template_text).unwrap();
    let text = format!(
        "[node]\nname = \"app{number:03}\"\naddress = \"127.0.0.1\"\n\
         [etcd]\nendpoints = [\"{}\"]\nnamespace = \"/postgres\"\n\
         [pgbouncer]\nadmin-sockets = [{socket:?}]\n\
         [proxy]\ntemplates = [{{ source = {template:?}, target = {file:?} }}]\n\
         [api]\nproxy-listen = \"127.0.0.1:0\"\n{}[web]\nproxy-listen = \"\"\n",
        etcd.url(),
        certificates::settings(dir.path(), &format!("app{number:03}"))
    );
    start_configured("proxy", dir.path(), &text)
}

/// Clients of the real PgBouncer: there are twenty for each of its server connections, so nearly all
/// of them wait at any time.
struct Clients {
    stop: watch::Sender<bool>,
    running: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Clients {
    async fn start(port: u16) -> Self {
        let (stop, stopped) = watch::channel(false);
        let mut running = JoinSet::new();
        for number in 0..WAITING_CLIENTS {
            let stopped = stopped.clone();
            let client =
                connect(port, &format!("app{}", 1 + number % (DATABASES - 1))).await.unwrap();
            running.spawn(async move {
                loop {
                    client.simple_query("SELECT pg_sleep(0.1)").await?;
                    if *stopped.borrow() {
                        return Ok(());
                    }
                }
            });
        }
        Self { stop, running }
    }

    /// Ends them; every query of every client must have been answered.
    async fn stop(mut self) {
        self.stop.send(true).unwrap();
        while let Some(client) = self.running.join_next().await {
            client.unwrap().expect("no client sees an error");
        }
    }
}

/// Does `work` while an ordinary client, which has its own pool, sends a query every 10 ms. Also returns the
/// milliseconds at which it got its answers.
async fn beside_a_client<T>(port: u16, work: impl Future<Output = T>) -> (T, Vec<f64>) {
    let client = connect(port, "app0").await.unwrap();
    let (begun, mut answers, mut pace) =
        (Instant::now(), Vec::new(), interval(Duration::from_millis(10)));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let is_over = Cell::new(false);
    let asks = async {
        while !is_over.get() {
            pace.tick().await;
            client.simple_query("SELECT").await.expect("no client sees an error");
            answers.push(begun.elapsed().as_secs_f64() * 1_000.0);
        }
    };
    let works = async {
        sleep(AROUND).await;
        let result = work.await;
        sleep(AROUND).await;
        is_over.set(true);
        result
    };
    (tokio::join!(works, asks).0, answers)
}

/// The checks refuse a pause that PgBouncer's clients could not outlast.
fn limits() -> OperationOptions {
    OperationOptions {
        drain_timeout: Duration::from_secs(40),
        pause_timeout: Duration::from_secs(30),
        pause_expiry: Duration::from_secs(50),
        watch_interval: Duration::from_millis(50),
        ..options("growth")
    }
}

/// Milliseconds of the steps that grow, of the time during which clients wait, and of it all.
#[derive(Debug, Clone, Copy)]
struct Times {
    checks: u64,
    pause: u64,
    follow: u64,
    resume: u64,
    held: u64,
    whole: u64,
    /// The longest time in which the ordinary client got no answer.
    waited: u64,
    /// The longest wait of any client, as pgcm has reported it.
    reported: u64,
    /// How many tries to pause were given up.
    given_up: u64,
    /// From the beginning of that time until its throughput was back at 90 %, or else until its last answer.
    recovery: u64,
}

async fn move_once(etcd: &Arc<Store>, cluster: &FakeCluster, hosts: &[Host]) -> Times {
    let registered = async || etcd.get_prefix("/agents/").await.map_or(0, |all| all.entries.len());
    // The simulated cluster has five agents of its own.
    let all = hosts.len() + 5;
    eventually("every proxy follows and is registered", async || {
        serve(cluster, hosts).await && registered().await == all
    })
    .await;
    let (report, answers) = beside_a_client(hosts[0].port(), move_when_healthy(etcd)).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(serve(cluster, hosts).await, "some PgBouncer does not serve: {report}");
    times(&report, &answers)
}

/// A failover. Proxies that were just started, all at once on a few processors, may have waited too
/// long for etcd; while one says so the failover refuses and touches nothing.
async fn move_when_healthy(etcd: &Arc<Store>) -> Report {
    eventually_within(2, "a failover is not refused", async || match run(etcd, limits()).await {
        report if report.exit == Exit::Refused => Err(report.to_string()),
        report => Ok(report),
    })
    .await
}

/// Whether every PgBouncer points all its databases at the primary and serves its clients.
async fn serve(cluster: &FakeCluster, hosts: &[Host]) -> bool {
    let primary = address(&cluster.primary());
    for host in hosts {
        if !host.bouncer.serves(primary).await {
            return false;
        }
    }
    true
}

fn times(report: &Report, answers: &[f64]) -> Times {
    let gap = longest_gap(answers).expect("two answers");
    let recovery = recovery_ms(answers, 0.0..AROUND.as_secs_f64() * 1_000.0, gap.from_ms);
    let step = |name: &str| {
        let steps = &mut report.steps.iter();
        steps.find(|step| step.step == name).expect("a step of that name").duration_ms
    };
    Times {
        checks: step("checks"),
        pause: step("pause"),
        follow: step("follow"),
        resume: step("resume"),
        held: report.clients_held_ms.expect("clients were held"),
        whole: report.duration_ms,
        waited: gap.length_ms as u64,
        reported: report.clients_waited_ms.expect("every agent has reported the wait"),
        given_up: report.tries_ms.len() as u64,
        recovery: recovery.unwrap_or(answers[answers.len() - 1] - gap.from_ms) as u64,
    }
}

fn median(times: &[Times], of: impl Fn(&Times) -> u64) -> u64 {
    let mut values: Vec<u64> = times.iter().map(of).collect();
    values.sort_unstable();
    values[values.len() / 2]
}

/// The numbers of proxies, and how many failovers are made with each. The middle one counts.
fn plan() -> (Vec<u32>, usize) {
    let given = std::env::var("PGCM_PROXIES").unwrap_or_default();
    let sizes: Vec<u32> =
        given.split_whitespace().map(|size| size.parse().expect("a number of proxies")).collect();
    if sizes.is_empty() { (vec![3, 10], 1) } else { (sizes, 10) }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_proxies_follow_a_failover_and_no_client_sees_an_error() {
    let (server, etcd, cluster) = start().await;
    cluster.drains();
    let postgres = start_postgres().await;
    let mut hosts = vec![Host::real(&server, &postgres).await];
    eventually("the real PgBouncer serves", async || serve(&cluster, &hosts).await).await;
    let clients = Clients::start(hosts[0].port()).await;
    let mut grown: Vec<(u32, Duration)> = Vec::new();
    let (sizes, rounds) = plan();
    let mut rows: Vec<Value> = Vec::new();
    for size in sizes {
        for number in hosts.len()..size as usize {
            hosts.push(Host::simulated(number, &server));
        }
        let mut all = Vec::new();
        for _ in 0..rounds {
            let times = move_once(&etcd, &cluster, &hosts).await;
            println!("{size} proxies: {times:?}");
            all.push(times);
        }
        let held = median(&all, |times| times.held);
        rows.push(json!({
            "proxies": size,
            "checks_ms": median(&all, |times| times.checks),
            "pause_ms": median(&all, |times| times.pause),
            "follow_ms": median(&all, |times| times.follow),
            "resume_ms": median(&all, |times| times.resume),
            "held_ms": held,
            "waited_ms": median(&all, |times| times.waited),
            "reported_ms": median(&all, |times| times.reported),
            "given_up": median(&all, |times| times.given_up),
            "recovery_ms": median(&all, |times| times.recovery),
            "whole_ms": median(&all, |times| times.whole),
        }));
        grown.push((size, Duration::from_millis(held)));
    }
    println!("growth: {}", Value::from(rows));
    clients.stop().await;
    judge(&grown);
}

fn judge(grown: &[(u32, Duration)]) {
    for pair in grown.windows(2) {
        let [(few, before), (many, after)] = [pair[0], pair[1]];
        let what =
            format!("the wait of clients grows no faster than the proxies, from {few} to {many}");
        goal(&what, after, before * many / few * NOISE);
    }
    let &(size, held) = grown.last().expect("some number of proxies");
    goal(&format!("clients wait in a failover with {size} proxies"), held, HELD_GOAL);
}
