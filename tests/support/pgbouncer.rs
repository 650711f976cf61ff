//! Real PgBouncer processes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::sys::signal::Signal;
use pgcm::{
    agent::{
        gate::SharedGate,
        pause::{LOGIN_LIMIT, Pauser, PauserOptions},
    },
    pgbouncer::{
        Console, Session,
        shown::{Flow, ShownDatabase},
        version::Version,
    },
};
use pgcm_system::log::discard;
use pgcm_testing::hang_limit;

use super::{
    NEVER, eventually, free_port,
    postgres::{connect_by, login},
    process::{Process, directory},
};

pub struct Pgbouncer {
    process: Option<Process>,
    dir: tempfile::TempDir,
    /// File that it was started with.
    pub file: PathBuf,
    pub port: u16,
}

/// The section `[pgbouncer]` for a process whose sockets and logs are in `dir`.
pub fn settings(dir: &Path, port: u16, extra: &str) -> String {
    let dir = dir.display();
    format!(
        "[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir = {dir}\n\
         auth_type = trust\nauth_file = {dir}/users\nadmin_users = pgbouncer\n\
         pool_mode = transaction\nserver_login_retry = 0.2\nlogfile = {dir}/log\n{extra}\n"
    )
}

impl Pgbouncer {
    /// A PgBouncer that is not started yet, with `databases` as its section `[databases]`.
    pub fn new(port: u16, databases: &str, extra: &str) -> Self {
        let dir = directory();
        let users = "\"postgres\" \"\"\n\"pgbouncer\" \"\"\n";
        fs::write(dir.path().join("users"), users).expect("writable");
        let file = dir.path().join("pgbouncer.ini");
        let settings = settings(dir.path(), port, extra);
        fs::write(&file, format!("{databases}\n{settings}")).expect("writable");
        Self { process: None, dir, file, port }
    }

    /// Starts it and waits until its console answers.
    pub async fn start(&mut self) {
        let program = PathBuf::from("/usr/sbin/pgbouncer");
        let file = self.file.to_str().expect("UTF-8").to_owned();
        let log = self.dir.path().join("output");
        self.process = Some(Process::start(&program, &[&file], &log, true));
        let (process, console) = (self.process.as_ref().expect("just started"), &self.console());
        eventually("PgBouncer's console answers", || async move {
            process.assert_runs();
            console.connect().await.map(drop)
        })
        .await;
    }

    pub fn stop(&mut self) {
        self.process = None;
        let _ = fs::remove_file(self.socket());
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("it runs").signal(signal);
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join(format!(".s.PGSQL.{}", self.port))
    }

    pub fn console(&self) -> Console {
        Console::new(self.socket(), "pgbouncer".to_owned(), hang_limit())
    }

    /// A new connection to its console.
    pub async fn session(&self) -> Session {
        self.console().connect().await.expect("its console answers")
    }

    pub async fn databases(&self) -> Vec<ShownDatabase> {
        self.session().await.databases().await.expect("its databases")
    }

    pub async fn flow(&self) -> Flow {
        self.session().await.flow().await.expect("its state")
    }

    /// Pauses it as an operator would, without an agent.
    pub async fn pause(&self) {
        self.session().await.pause(hang_limit()).await.expect("paused");
    }

    /// Runs a command of its console that pgcm does not use.
    pub async fn command(&self, command: &str) {
        let client =
            connect_by(&login("127.0.0.1", self.port, "pgbouncer", "pgbouncer")).await.unwrap();
        client.simple_query(command).await.unwrap_or_else(|error| panic!("{command}: {error}"));
    }

    /// Whether it is of `release` or a later one.
    pub async fn is_since(&self, release: (u32, u32)) -> bool {
        let version = self.session().await.version().await.unwrap();
        Version::parse(&version) >= Version(release.0, release.1)
    }

    /// What it logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

/// Starts one PgBouncer whose database `app` is at 127.0.0.1:`postgres`.
pub async fn start_pgbouncer(port: u16, postgres: u16, extra: &str) -> Pgbouncer {
    let databases = format!("[databases]\napp = host=127.0.0.1 port={postgres} dbname=postgres\n");
    let mut pgbouncer = Pgbouncer::new(port, &databases, extra);
    pgbouncer.start().await;
    pgbouncer
}

/// Starts one on a free port, with `databases` as its section `[databases]`.
pub async fn start_pgbouncer_with(databases: &str, extra: &str) -> Pgbouncer {
    let mut pgbouncer = Pgbouncer::new(free_port(), databases, extra);
    pgbouncer.start().await;
    pgbouncer
}

/// Starts one whose database `app` leads nowhere until a proxy writes its file.
pub async fn start_unrouted(extra: &str) -> Pgbouncer {
    start_pgbouncer_with("[databases]\napp = host=127.0.0.9\n", extra).await
}

/// No limit is reached. A test whose subject is a limit sets that limit.
pub fn pauser_options(pgbouncers: &[&Pgbouncer]) -> PauserOptions {
    PauserOptions {
        held_file: None,
        consoles: pgbouncers.iter().map(|pgbouncer| pgbouncer.console()).collect(),
        login_limit: LOGIN_LIMIT,
        resume_limit: hang_limit(),
        adopt_ceiling: NEVER,
    }
}

pub fn pauser_with(options: PauserOptions) -> Pauser {
    Pauser::new(options, SharedGate::default(), discard())
}

pub fn pauser(pgbouncers: &[&Pgbouncer]) -> Pauser {
    pauser_with(pauser_options(pgbouncers))
}
