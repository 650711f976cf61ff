//! The Docker cluster that the tests share. It must run before they begin.

use std::{
    fmt,
    process::{Command, Stdio},
    time::{Duration, UNIX_EPOCH},
};

use pgcm_system::clock;
use pgcm_testing::{equal, eventually, hang_limit};

use super::pods::has_pods;

pub(crate) const NODES: [&str; 3] = ["pg01", "pg02", "pg03"];
pub(crate) const MACHINES: [&str; 4] = ["pg01", "pg02", "pg03", "app01"];

/// A recovery may take so many times the limit for hangs. It can include Patroni's ttl or a fencing, a boot, and
/// Pacemaker's failure-timeout of a minute.
pub(crate) const RECOVERY: u32 = 3;

/// How a command in a container ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) status: i32,
    pub(crate) stdout: String,
    stderr: String,
}

impl Ended {
    /// What it printed if it succeeded, and otherwise everything about it.
    pub(crate) fn result(self) -> Result<String, String> {
        if self.status == 0 { Ok(self.stdout) } else { Err(self.to_string()) }
    }

    /// What it printed, after making sure that it succeeded.
    pub(crate) fn done(self) -> String {
        assert_eq!(self.status, 0, "{self}");
        self.stdout
    }

    /// Everything that it printed.
    pub(crate) fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "status {}\n{}\n{}", self.status, self.stdout, self.stderr)
    }
}

pub(crate) struct Cluster {
    name: String,
}

/// A script that runs on a machine when this is dropped, also after a panic. So the next test finds the cluster as it was.
#[must_use]
pub(crate) struct Afterwards<'a> {
    cluster: &'a Cluster,
    machine: &'a str,
    script: String,
}

impl Drop for Afterwards<'_> {
    fn drop(&mut self) {
        let ended = self.cluster.exec_now(self.machine, &["bash", "-c", &self.script]);
        if ended.status != 0 {
            println!("{} was not put back by `{}`: {ended}", self.machine, self.script);
        }
    }
}

impl Cluster {
    /// The cluster, once it is whole: primary, both standbys in the roles of its mode (`PGCM_MODE` in the
    /// environment), every agent healthy.
    pub(crate) async fn whole() -> Self {
        let cluster = Self::named();
        let (name, exists) = (&cluster.name, !cluster.state("app01").await.is_empty());
        assert!(exists, "there is no cluster; run `PGCM_CLUSTER={name} ./start-cluster.sh up`");
        // An earlier test may have failed while a machine was off.
        for machine in MACHINES.into_iter().filter(|_| !has_pods()) {
            cluster.start(machine).await;
        }
        cluster.becomes_whole().await;
        if has_patroni() {
            cluster.patroni_has_successor().await;
        }
        cluster
    }

    /// The cluster, whatever its state.
    pub(crate) fn named() -> Self {
        Self { name: std::env::var("PGCM_CLUSTER").unwrap_or_else(|_| "pgcm-test".to_owned()) }
    }

    pub(crate) fn afterwards<'a>(&'a self, machine: &'a str, script: &str) -> Afterwards<'a> {
        Afterwards { cluster: self, machine, script: script.to_owned() }
    }

    /// Runs a command in the container of `machine`.
    pub(crate) async fn exec(&self, machine: &str, command: &[&str]) -> Ended {
        self.exec_within(machine, command, command_limit()).await
    }

    /// What a `script` of bash prints on `machine`. It must succeed.
    pub(crate) async fn shell(&self, machine: &str, script: &str) -> String {
        self.try_shell(machine, script).await.done()
    }

    /// Runs a `script` of bash on `machine`. It may fail.
    pub(crate) async fn try_shell(&self, machine: &str, script: &str) -> Ended {
        self.exec(machine, &["bash", "-c", script]).await
    }

    /// What a `script` of bash prints on each node, one after the other. It must succeed.
    pub(crate) async fn shell_on_nodes(&self, script: &str) -> Vec<String> {
        let mut printed = Vec::new();
        for node in NODES {
            printed.push(self.shell(node, script).await);
        }
        printed
    }

    /// What the Postgres of `node` answers to `query`. Empty if it does not answer.
    pub(crate) async fn ask_postgres(&self, node: &str, query: &str) -> String {
        let psql = ["runuser", "-u", "postgres", "--", "psql", "-XAtc", query];
        self.exec(node, &psql).await.stdout.trim().to_owned()
    }

    /// Like [`Self::exec`], for whoever cannot wait: a value that is dropped while a test panics.
    pub(crate) fn exec_now(&self, machine: &str, command: &[&str]) -> Ended {
        let (program, args) = self.call("exec", machine, command);
        run_now(program, args, command_limit())
    }

    /// The program and the arguments that do `verb` to `machine`.
    fn call(&self, verb: &str, machine: &str, more: &[&str]) -> (&'static str, Vec<String>) {
        let container = self.container(machine);
        let (program, name) = if has_pods() { ("pod", machine) } else { ("docker", &*container) };
        (program, [verb, name].iter().chain(more).map(|&word| word.to_owned()).collect())
    }

    /// Copies a file of the checkout into the container of `machine`.
    pub(crate) async fn install(&self, machine: &str, file: &str, target: &str) {
        let file = format!("{}/{file}", env!("CARGO_MANIFEST_DIR"));
        let args = vec!["cp".to_owned(), file, format!("{}:{target}", self.container(machine))];
        run("docker", args, command_limit()).await.done();
    }

    /// Runs a command in the container of `machine`, at most `limit`.
    pub(crate) async fn exec_within(
        &self,
        machine: &str,
        command: &[&str],
        limit: Duration,
    ) -> Ended {
        let (program, args) = self.call("exec", machine, command);
        run(program, args, limit).await
    }

    /// Ends `machine` as a loss of power does: the others hear nothing. Docker alone ends its processes while their
    /// connections still work, and that tells the others at once.
    pub(crate) async fn kill(&self, machine: &str) -> Ended {
        // If the machine cannot do this, it is silent already.
        let silence = ["iptables", "-w", "5", "-I", "OUTPUT", "-j", "DROP"];
        self.exec(machine, &silence).await;
        self.docker("kill", machine).await
    }

    pub(crate) async fn kill_postmaster(&self, node: &str) {
        self.shell(node, "kill -9 $(head -1 /var/lib/postgresql/*/main/postmaster.pid)").await;
    }

    /// Stops etcd on all nodes, until the result is dropped.
    pub(crate) async fn stop_etcd(&self) -> [Afterwards<'_>; 3] {
        // Members wait for each other, so none may be waited for alone.
        let stopped = NODES.map(|node| self.afterwards(node, "systemctl start --no-block etcd"));
        self.shell_on_nodes("systemctl stop etcd").await;
        stopped
    }

    /// Waits until `machine` is off, and switches it on again.
    pub(crate) async fn start_when_off(&self, machine: &str) {
        eventually("it is off", || async { equal(self.state(machine).await, "exited") }).await;
        self.start(machine).await;
    }

    /// Switches `machine` on, if it is off.
    pub(crate) async fn start(&self, machine: &str) {
        self.docker("start", machine).await.done();
    }

    /// Has Docker do `verb` to the container of `machine`.
    pub(crate) async fn docker(&self, verb: &str, machine: &str) -> Ended {
        let (program, args) = self.call(verb, machine, &[]);
        run(program, args, command_limit()).await
    }

    /// What Docker calls the state of the container of `machine`: running, exited, paused ….
    pub(crate) async fn state(&self, machine: &str) -> String {
        if has_pods() {
            return self.docker("state", machine).await.stdout.trim().to_owned();
        }
        self.inspect(machine, "{{.State.Status}}").await
    }

    /// How long the container of `machine` has been off; `None` while it is not.
    pub(crate) async fn off_for(&self, machine: &str) -> Option<Duration> {
        if has_pods() {
            // Kubernetes starts them.
            return None;
        }
        let said = self.inspect(machine, "{{.State.Status}} {{.State.FinishedAt}}").await;
        let since = humantime::parse_rfc3339(said.strip_prefix("exited ")?).ok()?;
        let since = since.duration_since(UNIX_EPOCH).ok()?;
        Some(Duration::from_millis(clock::unix_ms()).saturating_sub(since))
    }

    pub(super) async fn inspect(&self, machine: &str, format: &str) -> String {
        let args = ["inspect", "-f", format].map(str::to_owned).into_iter();
        let args = args.chain([self.container(machine)]).collect();
        run("docker", args, command_limit()).await.stdout.trim().to_owned()
    }

    pub(crate) fn container(&self, machine: &str) -> String {
        format!("{}-{machine}", self.name)
    }

    /// Address of `machine` on the cluster's network.
    pub(crate) async fn address(&self, machine: &str) -> String {
        if has_pods() {
            return self.docker("address", machine).await.stdout.trim().to_owned();
        }
        self.inspect(
            machine,
            "{{range .NetworkSettings.Networks}}{{.IPAMConfig.IPv4Address}}{{end}}",
        )
        .await
    }

    /// The Postgres node that has `address`.
    pub(crate) async fn node_at(&self, address: &str) -> &'static str {
        for node in NODES {
            if self.address(node).await == address {
                return node;
            }
        }
        panic!("no node has the address {address}");
    }
}

/// All nodes except `node`.
pub(crate) fn others(node: &str) -> Vec<&'static str> {
    NODES.into_iter().filter(|other| *other != node).collect()
}

/// A command may wait for a hang to end, and must then have time to report it.
pub(super) fn command_limit() -> Duration {
    2 * hang_limit()
}

/// Whether Consul takes the place of etcd (`CLUSTER=consul`).
pub(crate) fn has_consul() -> bool {
    std::env::var("PGCM_STORE").is_ok_and(|store| store == "consul")
}

/// Whether Patroni manages the cluster (`CLUSTER=patroni`).
pub(crate) fn has_patroni() -> bool {
    std::env::var("PGCM_MANAGER").is_ok_and(|manager| manager == "patroni")
}

/// Whether the primary acknowledges commits that no standby has yet (`PGCM_MODE=async`).
pub(crate) fn is_asynchronous() -> bool {
    std::env::var("PGCM_MODE").is_ok_and(|mode| mode == "async")
}

/// Whether the machines have PgBouncer 1.18, Patroni 3.0.2 and Postgres 15.
pub(crate) fn is_debian_12() -> bool {
    std::env::var("PGCM_DEBIAN").as_deref() == Ok("bookworm")
}

/// What Patroni adds to each planned failover. Its other standbys wait two seconds before they follow the new primary, and
/// clients wait for one of them. Patroni 3.0.2 of Debian 12 does not know `before_stop`, and looks only once a second
/// whether Postgres has ended.
pub(crate) fn added_by_patroni() -> Duration {
    if has_patroni() { Duration::from_secs(2 + u64::from(is_debian_12())) } else { Duration::ZERO }
}

/// Runs Docker with `args`, also while a test panics.
pub(crate) fn docker(args: &[&str]) -> Ended {
    run_now("docker", args.iter().map(|&word| word.to_owned()).collect(), command_limit())
}

/// Runs a program to its end, at most `limit`.
pub(crate) async fn run(program: &str, args: Vec<String>, limit: Duration) -> Ended {
    let program = program.to_owned();
    let running = move || run_now(&program, args, limit);
    tokio::task::spawn_blocking(running).await.unwrap()
}

#[expect(clippy::disallowed_methods, reason = "the tests drive Docker as a person would")]
fn run_now(program: &str, args: Vec<String>, limit: Duration) -> Ended {
    let mut command = Command::new("timeout");
    command.arg("--kill-after=5").arg(limit.as_secs().to_string()).arg(program).args(args);
    let output = command.stdin(Stdio::null()).output().unwrap();
    Ended {
        status: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
