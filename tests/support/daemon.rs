//! `pgcm supervise` and `pgcm proxy` as they are run, with their certificates.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use pgcm::rpc::{Peer, PeerOptions};
use pgcm_testing::hang_limit;
use tokio::net::TcpStream;

use super::{
    certificates, config::patient, etcd::EtcdServer, eventually, free_port, http,
    pgbouncer::Pgbouncer, postgres::Postgres, process::Process, stage::HEALTHY,
};

/// A daemon that runs, and where it listens.
pub struct Daemon {
    pub api: u16,
    web: u16,
    process: Process,
    dir: tempfile::TempDir,
}

impl Daemon {
    /// Starts `pgcm <kind>` with `sections` in its configuration and `path` before its `PATH`.
    pub fn start(kind: &str, server: &EtcdServer, sections: &str, path: &Path) -> Self {
        let (dir, api, web) = (tempfile::tempdir().expect("a directory"), free_port(), free_port());
        let config = dir.path().join("config.toml");
        let manager = match sections.contains("[patroni]") {
            true => "manager = \"patroni\"\n",
            false => "",
        };
        // Two daemons must not have the same PgBouncer.
        let own = format!(
            "{manager}[node]\nname = \"pg01\"\naddress = \"127.0.0.1\"\n[etcd]\nendpoints = [\"{}\"]\n\
             [api]\n{kind}-listen = \"127.0.0.1:{api}\"\n{}\
             [web]\n{kind}-listen = \"127.0.0.1:{web}\"\n[pgbouncer]\nadmin-sockets = []\n",
            server.url(),
            certificates::settings(dir.path(), "pg01")
        );
        fs::write(&config, patient(&[&own, sections])).expect("writable");
        let args = [kind, "--config-file", config.to_str().expect("UTF-8")];
        let path = format!("{}:{}", path.display(), std::env::var("PATH").unwrap_or_default());
        let program = Path::new(env!("CARGO_BIN_EXE_pgcm"));
        let log = dir.path().join("log");
        let process = Process::start_in(program, &args, &log, false, &[("PATH", &path)]);
        Self { api, web, process, dir }
    }

    /// The status and the body of what is at `path`; 0 while nobody answers.
    pub async fn get(&self, path: &str) -> (u16, String) {
        http::get(self.web, path).await
    }

    /// Waits until `path` answers with `status` and a body that has `words`.
    pub async fn answers(&self, path: &str, status: u16, words: &str) {
        let what = format!("{path} answers {status} with {words:?}");
        let right = async || {
            let (code, body) = self.get(path).await;
            if code == status && body.contains(words) { Ok(()) } else { Err((code, body)) }
        };
        eventually(&what, right).await;
    }

    /// The value of a metric without labels.
    pub async fn metric(&self, name: &str) -> f64 {
        let (_, text) = self.get("/metrics").await;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.unwrap_or_else(|| panic!("{name} is not in:\n{text}"));
        value.parse().expect("a number")
    }

    /// Waits until a metric without labels is `wanted`.
    pub async fn metric_is(&self, name: &str, wanted: impl Fn(f64) -> bool) {
        let right = async || match self.metric(name).await {
            value if wanted(value) => Ok(()),
            value => Err(value),
        };
        eventually(name, right).await;
    }

    /// Waits until its API can be asked, which begins after the rest.
    pub async fn can_be_asked(&self) {
        let there = async || TcpStream::connect(("127.0.0.1", self.api)).await.is_ok();
        eventually("the API is served", there).await;
    }

    /// A client of its API on the machine ops.
    pub fn peer(&self) -> Peer {
        let options =
            PeerOptions { connect_limit: hang_limit(), certificates: certificates::of("ops") };
        Peer::new("pg01", &format!("127.0.0.1:{}", self.api), "pg01", &options).expect("a peer")
    }

    /// Where its configuration, its certificates and its log are.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("a log")
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub fn signal(&self, signal: nix::sys::signal::Signal) {
        self.process.signal(signal);
    }
}

/// Pacemaker's tools, which say what is in a file; and that pg01 is promoted.
pub fn tools() -> tempfile::TempDir {
    let tools = tempfile::tempdir().expect("a directory");
    for (name, does) in [
        ("crm_mon", "cat \"$(dirname \"$0\")/crm_mon.xml\""),
        ("cibadmin", "echo '<constraints/>'"),
    ] {
        let tool = tools.path().join(name);
        fs::write(&tool, format!("#!/bin/sh\n{does}\n")).expect("writable");
        fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).expect("chmod");
    }
    say(&tools, HEALTHY);
    tools
}

/// From now on crm_mon says `xml`.
pub fn say(tools: &tempfile::TempDir, xml: &str) {
    let new = tools.path().join("new");
    fs::write(&new, xml).expect("writable");
    fs::rename(new, tools.path().join("crm_mon.xml")).expect("renamed");
}

/// The section that tells a supervise where `postgres` is.
pub fn postgres_section(postgres: &Postgres) -> String {
    let (dir, port) = (postgres.socket_dir(), postgres.port);
    format!("[postgres]\nsocket-dir = {dir:?}\nport = {port}\n")
}

/// A supervise that knows the role of `postgres`.
pub async fn supervise(
    server: &EtcdServer,
    postgres: &Postgres,
    tools: &tempfile::TempDir,
) -> Daemon {
    let sections =
        format!("[pacemaker]\npoll-interval = \"100ms\"\n{}", postgres_section(postgres));
    let daemon = Daemon::start("supervise", server, &sections, tools.path());
    let has_role =
        async || daemon.get("/primary").await.0.min(daemon.get("/standby").await.0) == 200;
    eventually("its role is known", has_role).await;
    daemon.can_be_asked().await;
    let etcd = server.client();
    let registration = async || etcd.get("/agents/pg01/supervise").await.expect("etcd answers");
    eventually("it is registered", registration).await;
    daemon
}

/// A healthy proxy that renders `template` for `pgbouncer`. `extra` are more settings of the section `[proxy]`.
pub async fn start_proxy(
    server: &EtcdServer,
    pgbouncer: &Pgbouncer,
    template: &str,
    extra: &str,
) -> Daemon {
    let (source, target) = (pgbouncer.dir().join("template"), &pgbouncer.file);
    fs::write(&source, template).expect("writable");
    let sections = format!(
        "[pgbouncer]\nadmin-sockets = [{:?}]\n\
         [proxy]\n{extra}\ntemplates = [{{ source = {source:?}, target = {target:?} }}]\n",
        pgbouncer.socket()
    );
    let daemon = Daemon::start("proxy", server, &sections, Path::new("/nonexistent"));
    daemon.answers("/health", 200, "healthy").await;
    daemon.can_be_asked().await;
    daemon
}

/// Starts `pgcm <kind>` with only `config` and long limits. It prints to the file `log` in `dir`.
pub fn start_configured(kind: &str, dir: &Path, config: &str) -> Process {
    let file = dir.join("config.toml");
    fs::write(&file, patient(&[config])).expect("writable");
    let args = [kind, "--config-file", file.to_str().expect("UTF-8")];
    Process::start(Path::new(env!("CARGO_BIN_EXE_pgcm")), &args, &dir.join("log"), false)
}
