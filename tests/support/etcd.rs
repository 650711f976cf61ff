//! A real etcd of one member.

use std::{path::Path, sync::Arc, time::Duration};

use nix::sys::signal::Signal;
use pgcm::store::{
    Entry, Expect, Put, Store,
    etcd::{Etcd, EtcdOptions, tls::Tls},
};
use pgcm_testing::hang_limit;

use super::{eventually, free_port, http, process::Process};

pub struct EtcdServer {
    process: Option<Process>,
    dir: tempfile::TempDir,
    port: u16,
    peer_port: u16,
    /// More arguments, such as `--auth-token-ttl`.
    extra: Vec<String>,
    /// User and password, once [`EtcdServer::enable_auth`] made them.
    user: Option<(String, String)>,
    /// What its clients use, if it speaks only https.
    tls: Option<Tls>,
}

/// Starts etcd and waits until it answers.
pub async fn start_etcd() -> EtcdServer {
    start_etcd_with(&[]).await
}

/// The same, with more arguments.
pub async fn start_etcd_with(extra: &[&str]) -> EtcdServer {
    start(extra, None).await
}

/// The same, where only https is spoken and `tls` is let in.
pub async fn start_etcd_over_tls(extra: &[&str], tls: Tls) -> EtcdServer {
    start(extra, Some(tls)).await
}

async fn start(extra: &[&str], tls: Option<Tls>) -> EtcdServer {
    let mut server = EtcdServer {
        process: None,
        dir: tempfile::tempdir().expect("a directory"),
        port: free_port(),
        peer_port: free_port(),
        extra: extra.iter().map(|&arg| arg.to_owned()).collect(),
        user: None,
        tls,
    };
    server.start().await;
    server
}

/// A member that receives the data of another one, but does not vote yet.
pub struct Learner {
    url: String,
    _process: Process,
    _dir: tempfile::TempDir,
}

/// The arguments that every member needs.
fn member<'a>(
    name: &'a str,
    data: &'a str,
    client: &'a str,
    peer: &'a str,
    members: &'a str,
) -> Vec<&'a str> {
    let args = [
        ["--name", name],
        ["--data-dir", data],
        ["--listen-client-urls", client],
        ["--advertise-client-urls", client],
        ["--listen-peer-urls", peer],
        ["--initial-advertise-peer-urls", peer],
        ["--initial-cluster", members],
    ];
    args.concat()
}

impl Learner {
    pub fn url(&self) -> &str {
        &self.url
    }
}

impl EtcdServer {
    /// Adds a learner to the cluster, and starts it.
    pub fn start_learner(&self) -> Learner {
        let dir = tempfile::tempdir().expect("a directory");
        let [url, peer] = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
        self.etcdctl(&format!("member add two --learner --peer-urls={peer}"));
        let members = format!("one=http://127.0.0.1:{},two={peer}", self.peer_port);
        let data = dir.path().join("data");
        let mut args = member("two", data.to_str().expect("UTF-8"), &url, &peer, &members);
        args.extend(["--initial-cluster-state", "existing"]);
        let log = dir.path().join("log");
        let process = Process::start(Path::new("/usr/bin/etcd"), &args, &log, false);
        Learner { url, _process: process, _dir: dir }
    }

    /// Starts it again after [`Self::stop`], with its data.
    pub async fn start(&mut self) {
        let client = self.url();
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
        let members = format!("one={peer}");
        let data = self.dir.path().join("data");
        let mut args = member("one", data.to_str().expect("UTF-8"), &client, &peer, &members);
        args.extend([
            // A lone member that starts elects itself after one to two such timeouts. It cannot lose an election.
            "--heartbeat-interval",
            "20",
            "--election-timeout",
            "200",
            // Of a test that logs in: as little work as there can be.
            "--bcrypt-cost",
            "4",
        ]);
        args.extend(self.extra.iter().map(String::as_str));
        let log = self.dir.path().join("log");
        self.process = Some(Process::start(Path::new("/usr/bin/etcd"), &args, &log, false));
        let etcd = self.impatient_client();
        let (etcd, process) = (&etcd, self.process.as_ref().expect("just started"));
        eventually("etcd answers", || async move {
            process.assert_runs();
            etcd.get("/none").await.map(drop)
        })
        .await;
    }

    pub fn stop(&mut self) {
        self.process = None;
    }

    /// Starts it after [`Self::stop`] without anything that it knew, as one that was made anew.
    pub async fn start_anew(&mut self) {
        std::fs::remove_dir_all(self.dir.path().join("data")).expect("its data");
        self.start().await;
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("it runs").signal(signal);
    }

    /// Lets in only user root, and user pgcm for what is below `/postgres/`, as docs/concepts/security.md says.
    pub fn enable_auth(&mut self) {
        for command in [
            "user add root --new-user-password=root",
            "user grant-role root root",
            "role add pgcm",
            "role grant-permission pgcm --prefix=true readwrite /postgres/",
            "user add pgcm --new-user-password=secret",
            "user grant-role pgcm pgcm",
            "auth enable",
        ] {
            self.etcdctl(command);
        }
        self.user = Some(("pgcm".to_owned(), "secret".to_owned()));
    }

    /// Runs etcdctl as root, with what a shell would take as words of `command`.
    pub fn etcdctl(&self, command: &str) {
        let url = self.url();
        let limit = format!("{}s", hang_limit().as_secs());
        let mut args =
            vec!["--endpoints", &url, "--dial-timeout", &limit, "--command-timeout", &limit];
        if self.user.is_some() {
            args.extend(["--user", "root:root"]);
        }
        args.extend(command.split(' '));
        let log = self.dir.path().join("etcdctl.log");
        Process::start(Path::new("/usr/bin/etcdctl"), &args, &log, false).finish(command);
    }

    /// How many reads it has answered.
    pub async fn reads(&self) -> u64 {
        let (_, metrics) = http::get(self.port, "/metrics").await;
        let name = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Range\"";
        let line = metrics.lines().find(|line| line.starts_with(name)).expect("the metric");
        line.rsplit(' ').next().and_then(|count| count.parse().ok()).expect("a count")
    }

    /// A client below the namespace `/postgres`.
    pub fn client(&self) -> Arc<Store> {
        Arc::new(store(self.options()))
    }

    /// A client that waits only a second, for an etcd that is frozen. On a busy machine any of its calls may fail.
    pub fn impatient_client(&self) -> Arc<Store> {
        Arc::new(store(EtcdOptions { call_timeout: Duration::from_secs(1), ..self.options() }))
    }

    /// What [`Self::client`] is made of.
    pub fn options(&self) -> EtcdOptions {
        EtcdOptions { user: self.user.clone(), tls: self.tls.clone(), ..options(&self.url()) }
    }

    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }
}

/// A client of whatever is at `url`.
pub fn client(url: &str, namespace: &str) -> Arc<Store> {
    Arc::new(Store::new(Arc::new(Etcd::new(options(url))), namespace))
}

/// A client whose calls fail at once. They use no socket, so a test can pause the clock.
pub fn no_etcd() -> Arc<Store> {
    Arc::new(store(EtcdOptions { endpoints: Vec::new(), ..options("") }))
}

/// A client below the namespace `/postgres`.
pub fn store(options: EtcdOptions) -> Store {
    Store::new(Arc::new(Etcd::new(options)), "/postgres")
}

pub fn options(url: &str) -> EtcdOptions {
    EtcdOptions {
        endpoints: vec![url.to_owned()],
        call_timeout: hang_limit(),
        user: None,
        tls: None,
        quota_bytes: 2 << 30,
    }
}

/// Writes `key`, whether it exists or not.
pub async fn put(etcd: &Store, key: &str, value: &str) {
    etcd.put_if(&[], &[Put::new(key, value)]).await.expect("etcd takes it");
}

/// Deletes `key`, which must exist. Returns what was there.
pub async fn delete(etcd: &Store, key: &str) -> Entry {
    let entry = etcd.get(key).await.expect("etcd answers").expect(key);
    etcd.delete_if(key, Expect::ModRevision(entry.mod_revision)).await.expect("deleted");
    entry
}
