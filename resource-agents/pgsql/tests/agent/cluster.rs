//! Real Postgres instances on one machine. They are the nodes of a cluster whose CIB is a file.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use nix::unistd::User;
use pgcm_testing::{blocking::eventually, equal, free_port, hang_limit};

use super::{PROBE, template::template};

pub(crate) struct Cluster {
    dir: tempfile::TempDir,
    pub(crate) port: u16,
    /// Parameters in addition to the usual ones.
    pub(crate) parameters: BTreeMap<&'static str, String>,
}

#[expect(clippy::disallowed_methods, reason = "tests start real programs")]
pub(crate) fn command(program: &str) -> Command {
    Command::new(program)
}

#[track_caller]
pub(crate) fn run(mut command: Command) -> String {
    let shown = format!("{command:?}");
    let program = command.get_program().to_string_lossy().into_owned();
    let Output { status, stdout, stderr } =
        command.output().unwrap_or_else(|error| panic!("this test needs {program}: {error}"));
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{shown}: {status}\n{stderr}");
    String::from_utf8_lossy(&stdout).trim().to_owned()
}

/// Runs a program that must succeed, and returns its output.
#[track_caller]
pub(crate) fn run_program(program: &str, args: &[&str]) -> String {
    let mut command = command(program);
    command.args(args);
    run(command)
}

pub(crate) fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
}

pub(crate) fn postgres_user() -> User {
    User::from_name("postgres").expect("users").expect("postgres")
}

/// The directory of the newest Postgres on this machine, or of `PGCM_TEST_POSTGRES`.
pub(crate) fn bindir() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").expect("this test needs Postgres");
    let wanted = std::env::var("PGCM_TEST_POSTGRES").ok();
    let number = |entry: std::io::Result<fs::DirEntry>| {
        entry.ok()?.file_name().to_str()?.parse::<u32>().ok()
    };
    let newest = versions.filter_map(number).max().map(|version| version.to_string());
    let version = wanted.or(newest).expect("this test needs Postgres");
    Path::new("/usr/lib/postgresql").join(version).join("bin")
}

pub(crate) fn version() -> u32 {
    let dir = bindir();
    let version = dir.parent().and_then(|dir| dir.file_name()).expect("a version");
    version.to_string_lossy().parse().expect("a number")
}

const REFUSE_REPLICATION: &str = "host replication all all reject\n";

impl Cluster {
    /// Creates a data directory for pg01. Nothing runs yet.
    pub(crate) fn new() -> Self {
        assert!(nix::unistd::geteuid().is_root(), "this test must run as root, as the agent does");
        for program in ["/usr/sbin/cibadmin", "/usr/bin/flock"] {
            assert!(Path::new(program).exists(), "this test needs {program}");
        }
        let dir = tempfile::tempdir().expect("a temporary directory");
        chmod(dir.path(), 0o777);
        // All nodes use the same port, each on its own address.
        let cluster = Self { dir, port: free_port(), parameters: BTreeMap::new() };
        cluster.write_cib();
        cluster.copy(&template(&cluster), &cluster.data("pg01"));
        cluster
    }

    /// Copies a directory with owners and modes.
    pub(crate) fn copy(&self, from: &Path, to: &Path) {
        run_program("cp", &["-a", &text(from), &text(to)]);
    }

    /// Makes pg01 the primary.
    pub(crate) fn start_primary(&self) {
        self.start_and_promote("pg01");
    }

    /// Makes `node` the primary, and runs its first monitor.
    #[track_caller]
    pub(crate) fn start_and_promote(&self, node: &str) {
        self.act(node, "start").with(0);
        self.act(node, "promote").with(0);
        self.act(node, "monitor").with(8);
    }

    /// Runs `stop` and `start`, which leave `node` as a standby.
    #[track_caller]
    pub(crate) fn restart(&self, node: &str) {
        self.act(node, "stop").with(0);
        self.act(node, "start").with(0);
    }

    /// Starts pg01 as the primary with pg02 as its synchronous standby.
    pub(crate) fn pair() -> Self {
        let cluster = Self::new();
        cluster.start_pair();
        cluster
    }

    /// The same for a cluster that has its parameters and its configuration already.
    pub(crate) fn start_pair(&self) {
        self.start_primary();
        self.add("pg02");
        self.settle("pg01", "pg02");
    }

    /// Copies the primary pg01 to `node` and starts it as a standby.
    pub(crate) fn add(&self, node: &str) {
        let source = format!("host={} port={} user=postgres", address("pg01"), self.port);
        let data = text(&self.data(node));
        self.as_postgres("pg_basebackup", &["-N", "-c", "fast", "-D", &data, "-d", &source]);
        self.own_configuration(node);
        self.act(node, "start").with(0);
    }

    /// Removes the settings of pg01 from a copy of it. On separate machines all nodes have the same path, or
    /// cannot see each other's.
    pub(crate) fn own_configuration(&self, node: &str) {
        let config = self.data(node).join("postgresql.conf");
        let copied = fs::read_to_string(&config).expect("copied");
        let others = copied.lines().filter(|line| !line.contains("pg01-data/pgcm.conf"));
        let own: String = others.flat_map(|line| [line, "\n"]).collect();
        fs::write(&config, own).expect("written");
    }

    /// The `pg_basebackup` of pg01 for `node`, as the user of Postgres, not started yet.
    pub(crate) fn basebackup(&self, node: &str, args: &[&str]) -> Command {
        self.basebackup_from("pg01", node, args)
    }

    /// Runs it to its end.
    #[track_caller]
    pub(crate) fn back_up(&self, node: &str, args: &[&str]) {
        assert!(self.basebackup(node, args).status().expect("pg_basebackup").success());
    }

    pub(crate) fn basebackup_from(&self, source: &str, node: &str, args: &[&str]) -> Command {
        let source = format!("host={} port={} user=postgres", address(source), self.port);
        let postgres = postgres_user();
        let mut backup = command(&text(&bindir().join("pg_basebackup")));
        backup.args(["-c", "fast", "-D", &text(&self.data(node)), "-d", &source]).args(args);
        backup.uid(postgres.uid.as_raw()).gid(postgres.gid.as_raw()).current_dir("/");
        backup
    }

    /// A directory with the server's programs, in which the script `text` replaces `program`. The script
    /// finds the real program as `$REAL`.
    pub(crate) fn programs_with(&self, program: &str, text: &str) -> String {
        let dir = self.path(&format!("programs-with-{program}"));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).expect("created");
        for entry in fs::read_dir(bindir()).expect("listed") {
            let path = entry.expect("listed").path();
            let link = dir.join(path.file_name().expect("a name"));
            std::os::unix::fs::symlink(&path, link).expect("linked");
        }
        let path = dir.join(program);
        fs::remove_file(&path).expect("there is such a program");
        let real = bindir().join(program);
        fs::write(&path, format!("#!/bin/sh\nREAL={}\n{text}\n", real.display())).expect("written");
        chmod(&path, 0o755);
        dir.display().to_string()
    }

    /// Starts the server of `node` under `tracer`, a program with its arguments that may run longer than the
    /// agent. The agent must end with one of `codes`.
    pub(crate) fn start_under(&self, tracer: &[&str], node: &str, codes: &[i32]) {
        let mut traced = command(tracer[0]);
        traced.args(&tracer[1..]).args([env!("CARGO_BIN_EXE_pgcm-pgsql"), "start"]);
        self.as_pacemaker(&mut traced, node);
        // A pipe would stay open as long as the tracer runs.
        let said = self.path("traced");
        traced.stdout(Stdio::null()).stderr(fs::File::create(&said).expect("created"));
        let status = traced.status().unwrap_or_else(|error| panic!("{}: {error}", tracer[0]));
        let said = fs::read_to_string(said).unwrap_or_default();
        assert!(status.code().is_some_and(|code| codes.contains(&code)), "{status}: {said}");
    }

    /// Sets the environment in which Pacemaker runs the agent on `node`.
    pub(crate) fn as_pacemaker(&self, command: &mut Command, node: &str) {
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .env("PATH", format!("{}:{path}", text(&self.path("bin"))))
            .env("PGCM_TEST_DIR", self.dir.path())
            .env("PGCM_TEST_WITNESS", self.data("pg01").join("pgcm.conf"))
            .env("CIB_file", self.path("cib.xml"))
            .env("HA_RSCTMP", self.path(&format!("{node}-state")))
            .env("OCF_RESOURCE_INSTANCE", "Postgresql:1")
            .env("OCF_RESKEY_CRM_meta_on_node", node)
            .env("OCF_RESKEY_CRM_meta_timeout", hang_limit().as_millis().to_string())
            .env("OCF_RESKEY_pgdata", self.data(node))
            .env("OCF_RESKEY_bindir", bindir())
            .env("OCF_RESKEY_pgport", self.port.to_string())
            .env("OCF_RESKEY_socketdir", self.socket_dir(node))
            .env("OCF_RESKEY_logfile", self.path(&format!("{node}.log")))
            .env("OCF_RESKEY_address", address(node))
            .env("OCF_RESKEY_start_opt", format!("-c listen_addresses={}", address(node)));
        for (name, value) in &self.parameters {
            command.env(format!("OCF_RESKEY_{name}"), value);
        }
    }

    /// Returns the answer of `node` to a query as one line of text.
    #[track_caller]
    pub(crate) fn sql(&self, node: &str, query: &str) -> String {
        run(self.psql(node, query))
    }

    /// The same, or the error, for a wait that may begin before the server or a table is there.
    pub(crate) fn answer(&self, node: &str, query: &str) -> String {
        let Output { status, stdout, stderr } = self.psql(node, query).output().expect("psql");
        String::from_utf8_lossy(if status.success() { &stdout } else { &stderr }).trim().to_owned()
    }

    /// A psql with `query` for `node`, not started yet.
    pub(crate) fn psql(&self, node: &str, query: &str) -> Command {
        let mut psql = self.client("psql", node);
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", query]);
        psql
    }

    /// A consumer that writes the changes of the logical `slot` of `node` to a file, not started yet.
    pub(crate) fn consumer(&self, node: &str, slot: &str, file: &Path) -> Command {
        let mut consumer = self.client("pg_recvlogical", node);
        consumer.args(["--start", "--no-loop", "-F", "0", "-S", slot, "-f", &text(file)]);
        consumer
    }

    /// A program of Postgres that connects to the socket of `node`.
    fn client(&self, program: &str, node: &str) -> Command {
        // Debian's wrapper in PATH takes ten times as long.
        let mut client = command(&text(&bindir().join(program)));
        client.args(["-U", "postgres", "-d", "postgres", "-p", &self.port.to_string()]);
        client.arg("-h").arg(self.socket_dir(node));
        client
    }

    /// Appends to a node's main configuration file.
    pub(crate) fn configure(&self, node: &str, text: &str) {
        let path = self.data(node).join("postgresql.conf");
        let old = fs::read_to_string(&path).expect("made by initdb");
        fs::write(path, format!("{old}\n{text}\n")).expect("written");
    }

    /// Sets `setting`, which is `name = value`, and reloads the configuration.
    #[track_caller]
    pub(crate) fn alter_system(&self, node: &str, setting: &str) {
        self.sql(node, &format!("alter system set {setting}"));
        self.sql(node, "select pg_reload_conf()");
    }

    /// The postmaster's process id.
    pub(crate) fn pid(&self, node: &str) -> Option<i32> {
        let text = fs::read_to_string(self.data(node).join("postmaster.pid")).ok()?;
        text.lines().next()?.trim().parse().ok()
    }

    pub(crate) fn signal(&self, node: &str, signal: nix::sys::signal::Signal) {
        let pid = self.pid(node).expect("a postmaster");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).expect("signalled");
    }

    /// Starts the server of `node` in the way of a program that does not know Pacemaker.
    pub(crate) fn start_as_primary(&self, node: &str) {
        let _ = fs::remove_file(self.data(node).join("standby.signal"));
        self.start_by_hand(node);
    }

    /// The same in the role that its files give it.
    pub(crate) fn start_by_hand(&self, node: &str) {
        let (data, log) = (text(&self.data(node)), text(&self.path(&format!("{node}.log"))));
        let (host, port, sockets) = (address(node), self.port, text(&self.socket_dir(node)));
        let options = format!("-c listen_addresses={host} -p {port} -k {sockets}");
        let start = ["-D", &data, "-l", &log, "-o", &options, "-w", "start"];
        self.as_postgres("pg_ctl", &start);
    }

    /// Kills the postmaster with SIGKILL and waits until all its processes have ended.
    pub(crate) fn crash(&self, node: &str) {
        self.signal(node, nix::sys::signal::Signal::SIGKILL);
        self.is_gone(node);
    }

    /// Crashes the primary `node`, and then demotes and stops it as Pacemaker does.
    #[track_caller]
    pub(crate) fn crash_and_stop(&self, node: &str) {
        self.crash(node);
        self.act(node, "demote").with(0);
        self.act(node, "stop").with(0);
    }

    /// Demotes `node`, whose server then listens at no address. A standby that is slow would connect to it again, and
    /// not to the next primary.
    pub(crate) fn demote_and_hide(&self, node: &str) {
        self.act_with(node, "demote", &[("OCF_RESKEY_start_opt", "-c listen_addresses=''")])
            .with(0);
    }

    /// Stops a standby before `stop` runs. That action would first wait 5 s for a monitor of the primary.
    pub(crate) fn halt(&self, node: &str) {
        self.signal(node, nix::sys::signal::Signal::SIGINT);
        self.is_gone(node);
        self.act(node, "stop").with(0);
    }

    pub(crate) fn is_gone(&self, node: &str) {
        eventually(&format!("all processes of {node} end"), || {
            equal(self.act_with(node, "monitor", PROBE).code, 7)
        });
    }

    /// Rejects all standbys that connect to `node`.
    pub(crate) fn refuse_replication(&self, node: &str) {
        self.edit_hba(node, |old| format!("{REFUSE_REPLICATION}{old}"));
    }

    /// The same, and ends the connections of the standbys that stream already.
    pub(crate) fn disconnect_standbys(&self, node: &str) {
        self.refuse_replication(node);
        self.sql(node, "select pg_terminate_backend(pid) from pg_stat_replication");
    }

    /// Undoes [`Self::refuse_replication`].
    pub(crate) fn accept_replication(&self, node: &str) {
        self.edit_hba(node, |old| old.replace(REFUSE_REPLICATION, ""));
    }

    fn edit_hba(&self, node: &str, edit: impl FnOnce(&str) -> String) {
        let path = self.data(node).join("pg_hba.conf");
        let old = fs::read_to_string(&path).expect("made by initdb");
        fs::write(path, edit(&old)).expect("written");
        // A new session has the time of the postmaster, which reads this file at the same moment.
        let loaded = || self.sql(node, "select pg_conf_load_time()");
        let before = loaded();
        self.sql(node, "select pg_reload_conf()");
        eventually("the server uses the file", || loaded() != before);
    }

    pub(crate) fn data(&self, node: &str) -> PathBuf {
        self.path(&format!("{node}-data"))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The Unix socket of the node's server.
    pub(crate) fn socket(&self, node: &str) -> PathBuf {
        self.socket_dir(node).join(format!(".s.PGSQL.{}", self.port))
    }

    fn socket_dir(&self, node: &str) -> PathBuf {
        let dir = self.path(&format!("{node}-run"));
        fs::create_dir_all(&dir).expect("created");
        chmod(&dir, 0o777);
        dir
    }

    /// Runs a program of the server as its user.
    pub(crate) fn as_postgres(&self, program: &str, args: &[&str]) -> String {
        let mut runuser = command("runuser");
        let path = text(&bindir().join(program));
        runuser.args(["-u", "postgres", "--", &path]).args(args).current_dir("/");
        run(runuser)
    }
}

/// The address of a node. The machine has all of 127.0.0.0/8.
pub(crate) fn address(node: &str) -> String {
    format!("127.0.0.{}", 1 + node.trim_start_matches("pg0").parse::<u8>().expect("pg0N"))
}

pub(crate) fn text(path: &Path) -> String {
    path.display().to_string()
}
