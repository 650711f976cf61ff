//! A whole cluster of real programs on one machine, except Pacemaker: etcd, two Postgres servers, and three
//! hosts. Each host has a PgBouncer with its `pgcm proxy`. Two of them also have `pgcm supervise`.
//!
//! The coordinator reaches the agents through relays, and all of them reach etcd through relays.

use std::{fmt::Write as _, fs, path::PathBuf, process::Stdio, sync::Arc};

use nix::sys::signal::Signal;
use pgcm::pgbouncer::exclusive;
use pgcm::{
    model::{
        attempt::{Attempt, LOCK},
        cluster::ClusterView,
    },
    pgbouncer::{Console, shown::Flow},
    store::Store,
};
use pgcm_testing::{ends, eventually};
use serde_json::Value;
use tokio::process::Command;

use crate::{
    coordinator::Coordinator,
    director::{Director, NODES},
    limits::{self, Limits},
    relay::Net,
    support::{
        certificates,
        config::patient,
        etcd::{EtcdServer, start_etcd},
        free_port,
        pgbouncer::{Pgbouncer, settings, start_unrouted},
        process::Process,
        wire::Wire,
    },
};

pub(crate) const HOSTS: [&str; 3] = ["app01", "pg01", "pg02"];
/// Clients wait for as long as they are held.
const NO_CLIENT_LIMITS: &str = "query_wait_timeout = 0\nclient_login_timeout = 0\n";
/// How many lines of each log are shown.
const LINES: usize = 40;

/// The program under test: the one that was built with this test, or the one in PGCM_BINARY.
fn pgcm() -> PathBuf {
    let named = std::env::var_os("PGCM_BINARY").filter(|named| !named.is_empty());
    named.map_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_pgcm")), PathBuf::from)
}

/// An agent that can be stopped and started again, on the same port.
pub(crate) struct Agent {
    /// `host/kind`.
    pub(crate) name: String,
    port: u16,
    process: Option<Process>,
    starts: u32,
    /// Its connection to etcd.
    pub(crate) wire: Wire,
}

pub(crate) struct Stage {
    pub(crate) director: Arc<Director>,
    pub(crate) net: Arc<Net>,
    pub(crate) wire: Wire,
    pub(crate) etcd: Arc<Store>,
    pub(crate) server: EtcdServer,
    pub(crate) pgbouncers: Vec<Pgbouncer>,
    pub(crate) agents: Vec<Agent>,
    /// Names of the agents, and the addresses of their relays.
    relays: Vec<(String, String)>,
    dir: tempfile::TempDir,
}

impl Stage {
    pub(crate) async fn start() -> Self {
        Self::with_proxies("").await
    }

    /// The same with more `settings` in the section `[proxy]`.
    pub(crate) async fn with_proxies(settings: &str) -> Self {
        // As the units do.
        fs::create_dir_all(exclusive::DIRECTORY).unwrap();
        let server = start_etcd().await;
        let (director, net) = (Director::start().await, Net::new());
        let wire = Wire::to(&server.url()).await;
        let mut pgbouncers = Vec::new();
        for _ in HOSTS {
            pgbouncers.push(start_unrouted("").await);
        }
        let kinds = HOSTS
            .map(|host| format!("{host}/proxy"))
            .into_iter()
            .chain(NODES.map(|node| format!("{node}/supervise")));
        let mut agents = Vec::new();
        for name in kinds {
            let wire = Wire::to(&server.url()).await;
            agents.push(Agent { name, port: free_port(), process: None, starts: 0, wire });
        }
        let etcd = server.client();
        let dir = tempfile::tempdir().unwrap();
        let relays = Vec::new();
        let mut stage = Self { director, net, wire, etcd, server, pgbouncers, agents, relays, dir };
        stage.write_files(settings).await;
        for place in 0..stage.agents.len() {
            stage.start_agent(place);
        }
        stage
    }

    async fn write_files(&mut self, of_proxy: &str) {
        for agent in &self.agents {
            self.relays.push((agent.name.clone(), self.net.relay(&agent.name, agent.port).await));
            fs::write(self.path(&agent.name), self.agent_config(agent, of_proxy)).unwrap();
        }
        // Only the coordinator that is interrupted uses the relays.
        self.write_coordinator("direct", Limits::PATIENT, &self.server.url(), |_| false);
    }

    /// A configuration with the relays of the agents that `knows` selects.
    fn write_coordinator(
        &self,
        file: &str,
        limits: Limits,
        etcd: &str,
        knows: impl Fn(&str) -> bool,
    ) {
        let known = self.relays.iter().filter(|(name, _)| knows(name));
        let endpoints: Vec<&String> = known.map(|(_, relay)| relay).collect();
        let text = format!(
            "[node]\nname = \"ops\"\n[etcd]\nendpoints = [\"{etcd}\"]\n\
             [failover]\nendpoints = {endpoints:?}\n[log]\nformat = \"json\"\nlevel = \"debug\"\n\
             [api]\n{}",
            self.certificates("ops")
        );
        fs::write(self.path(file), patient(&[&text, &limits.settings()])).unwrap();
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name.replace('/', "-"))
    }

    fn agent_config(&self, agent: &Agent, of_proxy: &str) -> String {
        let (host, kind) = agent.name.split_once('/').unwrap();
        let place = HOSTS.iter().position(|name| *name == host).unwrap();
        let pgbouncer = &self.pgbouncers[place];
        let node = self.director.nodes.iter().find(|node| node.name == host);
        let template = self.path(&format!("{host}-template"));
        let at = format!("host={{{{.Host}}}} port={} dbname=postgres", self.director.port);
        let databases =
            format!("[databases]\napp = {at}\nbatch = {at}\nqueue = {at} pool_mode=session\n");
        let text = databases + &settings(pgbouncer.dir(), pgbouncer.port, NO_CLIENT_LIMITS);
        fs::write(&template, text).unwrap();
        let limit = format!("{}s", limits::of_agents().as_secs());
        let mut text = format!(
            "[node]\nname = \"{host}\"\naddress = \"{}\"\n\
             [etcd]\nendpoints = [\"{}\"]\ncall-timeout = {limit:?}\n\
             [pacemaker]\npoll-interval = \"250ms\"\n\
             [pgbouncer]\nadmin-sockets = [{:?}]\nquery-timeout = {limit:?}\n\
             [proxy]\ntemplates = [{{ source = {template:?}, target = {:?} }}]\n\
             poll-interval = \"500ms\"\n{of_proxy}\n\
             [api]\n{kind}-listen = \"127.0.0.1:{}\"\nregistration-ttl = \"30s\"\n{}\
             [web]\n{kind}-listen = \"\"\n\
             [failover]\nresume-timeout = {limit:?}\npause-expiry = \"10m\"\n\
             [log]\nformat = \"text\"\nlevel = \"info\"\n",
            node.map_or("127.0.0.1", |node| node.address),
            agent.wire.url(),
            pgbouncer.socket(),
            pgbouncer.file,
            agent.port,
            self.certificates(host),
        );
        if let Some(node) = node {
            let dir = node.socket_dir();
            let _ =
                writeln!(text, "[postgres]\nsocket-dir = {dir:?}\nport = {}\n", self.director.port);
        }
        patient(&[&text])
    }

    /// The certificate settings of `host`. Also creates its certificates.
    fn certificates(&self, host: &str) -> String {
        let dir = self.path(&format!("tls-{host}"));
        fs::create_dir_all(&dir).unwrap();
        certificates::settings(&dir, host)
    }

    /// Index of the agent `name` in [`Self::agents`].
    pub(crate) fn place(&self, name: &str) -> usize {
        self.agents.iter().position(|agent| agent.name == name).expect("an agent")
    }

    pub(crate) fn start_agent(&mut self, place: usize) {
        let tools = self.director.tools.path().display().to_string();
        let path = format!("{tools}:{}", std::env::var("PATH").unwrap_or_default());
        let agent = &mut self.agents[place];
        agent.starts += 1;
        let file = agent.name.replace('/', "-");
        let config = self.dir.path().join(&file);
        let log = self.dir.path().join(format!("{file}.{}.log", agent.starts));
        let kind = agent.name.split_once('/').unwrap().1;
        let args = [kind, "--config-file", config.to_str().unwrap()];
        let process = Process::start_in(&pgcm(), &args, &log, false, &[("PATH", &path)]);
        agent.process = Some(process);
    }

    pub(crate) fn kill_agent(&mut self, place: usize) {
        self.agents[place].process = None;
    }

    /// Asks an agent to stop, and waits until it has stopped.
    pub(crate) async fn stop_agent(&mut self, place: usize) {
        let process = self.agents[place].process.take().expect("it runs");
        process.signal(Signal::SIGTERM);
        tokio::task::spawn_blocking(move || process.ends()).await.unwrap();
    }

    /// Restores all connections.
    pub(crate) fn mend(&self) {
        self.net.mend();
        self.wire.cut(false);
        self.agents.iter().for_each(|agent| agent.wire.cut(false));
    }

    pub(crate) fn signal_agent(&self, place: usize, signal: Signal) {
        self.agents[place].process.as_ref().expect("it runs").signal(signal);
    }

    /// Starts a `pgcm failover` whose calls go through the relays.
    pub(crate) fn coordinator(&self, limits: Limits) -> Coordinator {
        self.write_coordinator("relayed", limits, &self.wire.url(), |_| true);
        // The other failover of the interruption before is of no interest any more.
        let _ = fs::remove_file(self.path("direct.log"));
        self.start_coordinator("relayed")
    }

    /// Starts one that does not know `agent`.
    pub(crate) fn coordinator_without(&self, agent: &str) -> Coordinator {
        self.write_coordinator("relayed", Limits::PATIENT, &self.wire.url(), |name| name != agent);
        self.start_coordinator("relayed")
    }

    /// Starts one without the relays.
    pub(crate) fn other_coordinator(&self) -> Coordinator {
        self.start_coordinator("direct")
    }

    /// The same with these `flags`.
    pub(crate) fn coordinator_with(&self, flags: &[&str]) -> Coordinator {
        let mut command = self.failover();
        command.args(flags);
        Coordinator::start(command, self.path("direct.log"))
    }

    fn start_coordinator(&self, config: &str) -> Coordinator {
        let command = self.command(config, &["failover", "--output", "json"]);
        Coordinator::start(command, self.path(&format!("{config}.log")))
    }

    #[expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]
    fn command(&self, config: &str, args: &[&str]) -> Command {
        let mut command = Command::new(pgcm());
        command.arg("--config-file").arg(self.path(config)).args(args);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// A `pgcm failover` without the relays.
    pub(crate) fn failover(&self) -> Command {
        self.command("direct", &["failover", "--output", "json"])
    }

    /// The output of `pgcm status`.
    pub(crate) async fn status(&self) -> Result<Value, String> {
        let mut status = self.command("direct", &["status", "--output", "json"]);
        let output = ends("`pgcm status` ends", status.output()).await.unwrap();
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        if !output.status.success() {
            return Err(format!("`pgcm status` ended with {}: {stderr}", output.status));
        }
        serde_json::from_str(&stdout).map_err(|error| format!("{error}: {stdout}"))
    }

    pub(crate) fn ports(&self) -> Vec<u16> {
        self.pgbouncers.iter().map(|pgbouncer| pgbouncer.port).collect()
    }

    pub(crate) async fn is_locked(&self) -> bool {
        self.etcd.get(LOCK).await.ok().is_none_or(|lock| lock.is_some())
    }

    /// The step that the lock shows.
    pub(crate) async fn noted_step(&self) -> Option<String> {
        let lock = self.etcd.get(LOCK).await.ok()??;
        Some(serde_json::from_str::<Attempt>(&lock.value).ok()?.step)
    }

    /// Waits until the cluster is healthy. `when` is for the message of a failure.
    pub(crate) async fn becomes_whole(&self, when: &str) {
        eventually(&format!("the cluster is whole {when}"), || self.is_whole()).await;
    }

    async fn is_whole(&self) -> Result<(), String> {
        let primary = self.director.primary().ok_or("nobody is promoted")?;
        let entry = self.etcd.get("/cluster").await.map_err(|error| error.to_string())?;
        let view: ClusterView = entry
            .and_then(|entry| serde_json::from_str(&entry.value).ok())
            .ok_or("no primary is published")?;
        if view.primary.name != primary || view.next_primary().is_none() {
            return Err(format!("{primary} is promoted, published is {view:?}"));
        }
        let agents = self.etcd.get_prefix("/agents/").await.map_err(|error| error.to_string())?;
        if agents.entries.len() != self.agents.len() {
            return Err(format!("{} agents are registered", agents.entries.len()));
        }
        self.flows(primary).await?;
        if self.is_locked().await || self.director.has_constraint() {
            return Err("the lock or the constraint is there".to_owned());
        }
        if self.director.primary() != Some(primary) {
            return Err("the primary has just moved".to_owned());
        }
        if self.director.was_taken_back() {
            return Err("the constraint went before the new primary's first monitor".to_owned());
        }
        // Everything that an operator would see before the next failover, including unhealthy agents.
        match &self.status().await?["problems"] {
            Value::Array(problems) if problems.is_empty() => Ok(()),
            problems => Err(format!("`pgcm status` tells {problems}")),
        }
    }

    /// Checks that every PgBouncer points to `primary`, and that none is paused.
    async fn flows(&self, primary: &str) -> Result<(), String> {
        let address = self.director.node(primary).address;
        for (host, pgbouncer) in HOSTS.iter().zip(&self.pgbouncers) {
            let told = |error: &dyn std::fmt::Display| format!("{host}: {error}");
            let console = pgbouncer.console();
            points_to(&console, address).await.map_err(|error| told(&error))?;
            let session = console.connect().await.map_err(|error| told(&error))?;
            if session.flow().await.map_err(|error| told(&error))? != Flow::Active {
                return Err(told(&"its PgBouncer is paused"));
            }
        }
        Ok(())
    }

    /// Names of the hosts whose PgBouncers are paused.
    pub(crate) async fn paused(&self) -> Vec<&'static str> {
        let mut paused = Vec::new();
        for (host, pgbouncer) in HOSTS.iter().zip(&self.pgbouncers) {
            let flow = match pgbouncer.console().connect().await {
                Ok(session) => session.flow().await.ok(),
                Err(_) => None,
            };
            if flow != Some(Flow::Active) {
                paused.push(*host);
            }
        }
        paused
    }

    /// What the agent `name` has logged since its last start.
    pub(crate) fn log_of(&self, name: &str) -> String {
        let starts = self.agents[self.place(name)].starts;
        fs::read_to_string(self.path(&format!("{name}.{starts}.log"))).unwrap_or_default()
    }

    /// The last lines of the logs of the failovers and of every agent.
    pub(crate) fn logs(&self) -> String {
        let of_agent = |agent: &Agent| {
            let name = agent.name.clone();
            (1..=agent.starts).map(move |start| format!("{name}.{start}.log"))
        };
        let failovers = ["relayed.log", "direct.log"].map(str::to_owned);
        let calls = self.net.calls();
        let last = &calls[calls.len().saturating_sub(10)..];
        let mut text = format!("last calls: {last:?}\nunanswered: {:?}\n", self.net.unanswered());
        for node in &self.director.nodes {
            let _ = writeln!(text, "---- Postgres on {}\n{}", node.name, node.errors());
        }
        for file in failovers.into_iter().chain(self.agents.iter().flat_map(of_agent)) {
            let log = fs::read_to_string(self.path(&file)).unwrap_or_default();
            let is_news = |line: &&str| !line.contains("h2::") && !line.contains("step.wait");
            let lines: Vec<&str> = log.lines().filter(is_news).collect();
            let last = lines[lines.len().saturating_sub(LINES)..].join("\n");
            let _ = writeln!(text, "---- {file}\n{last}");
        }
        text
    }
}

/// Checks that the PgBouncer with `console` sends its clients to `address`.
pub(crate) async fn points_to(console: &Console, address: &str) -> Result<(), String> {
    let session = console.connect().await.map_err(|error| error.to_string())?;
    let databases = session.databases().await.map_err(|error| error.to_string())?;
    let here = databases.iter().any(|database| database.host.as_deref() == Some(address));
    if here { Ok(()) } else { Err("it points elsewhere".to_owned()) }
}
