//! The real program on a machine that has nothing else: no PgBouncer, no Postgres, and an etcd that never answers.

#![expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::{Child, Command},
};

use pgcm_testing::{blocking::eventually, hang_limit};
use serde_json::Value;
use tempfile::TempDir;

/// The directory in which pgcm runs. It has `config.toml` with certificates, and `no-certificates.toml`.
pub(crate) struct Machine {
    pub(crate) dir: TempDir,
    _silent: TcpListener,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", silent.local_addr().expect("bound"));
        let machine = Self { dir: tempfile::tempdir().expect("a directory"), _silent: silent };
        let (dir, process) = (machine.dir.path().display(), std::process::id());
        for (file, tls) in [("config.toml", "own/pg01"), ("no-certificates.toml", "missing")] {
            let text = format!(
                "node = {{ name = 'pg01', address = '127.0.0.1' }}\n\
                 etcd = {{ endpoints = ['{url}'], call-timeout = '100ms' }}\n\
                 pacemaker.resource = 'Test{process}'\n\
                 patroni.api = '{url}'\n\
                 postgres.socket-dir = '{dir}'\n\
                 pgbouncer.admin-sockets = []\n\
                 proxy.templates = [{{ source = '{dir}/template', target = '{dir}/rendered' }}]\n\
                 web = {{ supervise-listen = '127.0.0.1:0', proxy-listen = '127.0.0.1:0' }}\n\
                 [api]\nsupervise-listen = '127.0.0.1:0'\nproxy-listen = '127.0.0.1:0'\n\
                 ca-file = '{dir}/{tls}/ca.pem'\ncertificate-file = '{dir}/{tls}/host.pem'\n\
                 key-file = '{dir}/{tls}/host.key'\n"
            );
            fs::write(machine.dir.path().join(file), text).expect("writable");
        }
        fs::write(machine.dir.path().join("template"), "{{.Host}}\n").expect("writable");
        for line in ["create-ca --directory own", "create-certificate pg01 --directory own"] {
            let output = machine.pgcm(line).output().expect("pgcm runs");
            assert!(output.status.success(), "{line}: {output:?}");
        }
        machine
    }

    /// pgcm with the arguments in `line`. It finds no other program.
    pub(crate) fn pgcm(&self, line: &str) -> Command {
        let mut pgcm = Command::new(env!("CARGO_BIN_EXE_pgcm"));
        pgcm.current_dir(&self.dir).env_clear().env("PATH", self.dir.path());
        if !line.contains("--config-file") {
            pgcm.args(["--config-file", "config.toml"]);
        }
        pgcm.args(line.split_whitespace());
        pgcm
    }
}

/// `pgcm supervise` or `pgcm proxy`, until it is dropped.
pub(crate) struct Daemon {
    process: Child,
    pub(crate) machine: Machine,
}

impl Daemon {
    pub(crate) fn start(kind: &str) -> Self {
        let machine = Machine::new();
        let log = File::create(machine.dir.path().join("log")).expect("writable");
        Self { process: machine.pgcm(kind).stderr(log).spawn().expect("pgcm runs"), machine }
    }

    /// The address that the log `event` names.
    pub(crate) fn address(&self, event: &str) -> String {
        eventually(&format!("the log has {event}"), || {
            let log = fs::read_to_string(self.machine.dir.path().join("log")).expect("a log");
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let line = lines.find(|line| line["event"] == event);
            line.and_then(|line| line["address"].as_str().map(str::to_owned)).ok_or(log)
        })
    }

    /// The status code and the body of the answer to `GET path`.
    pub(crate) fn get(&self, path: &str) -> (String, String) {
        let mut stream = TcpStream::connect(self.address("web.listen")).expect("it listens");
        stream.set_read_timeout(Some(hang_limit())).expect("a limit");
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("it answers");
        let (head, body) = answer.split_once("\r\n\r\n").expect("an answer");
        (head.split(' ').nth(1).expect("a status").to_owned(), body.to_owned())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A metric as `/metrics` shows it.
pub(crate) struct Metric {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) help: String,
    /// The name and the value of each label, of all series.
    pub(crate) labels: Vec<(String, String)>,
}

/// All metrics that `pgcm daemon` serves.
pub(crate) fn metrics(daemon: &str) -> Vec<Metric> {
    let running = Daemon::start(daemon);
    // This one has no series before the first look at the cluster.
    let text = eventually("supervise serves pgcm_primary_publish_total", || {
        let (_, text) = running.get("/metrics");
        let is_complete = daemon != "supervise" || text.contains("pgcm_primary_publish_total{");
        if is_complete { Ok(text) } else { Err(text) }
    });
    let metric = |block: &str| {
        let mut lines = block.lines();
        let (name, help) = lines.next()?.split_once(' ')?;
        let kind = lines.next()?.rsplit(' ').next()?;
        let pairs = lines.filter_map(|line| line.split(['{', '}']).nth(1));
        let pairs = pairs.flat_map(|all| all.split(',')).filter_map(|pair| pair.split_once('='));
        let labels = pairs.map(|(name, value)| (name.to_owned(), value.replace('"', ""))).collect();
        Some(Metric { name: name.to_owned(), kind: kind.to_owned(), help: help.to_owned(), labels })
    };
    text.split("# HELP ").skip(1).map(|block| metric(block).expect("Prometheus' format")).collect()
}
