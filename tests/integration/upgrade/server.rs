//! One Postgres of a given version, which others reach over a wire.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_postgres::upgrade::Sql;
use pgcm_testing::hang_limit;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::support::{
    eventually, free_port,
    process::{Process, directory},
    wire::Wire,
};

/// The oldest and the newest version of Postgres here.
pub(super) fn versions() -> (u32, u32) {
    let servers = fs::read_dir("/usr/lib/postgresql")
        .unwrap()
        .flatten()
        .filter(|it| it.path().join("bin/postgres").exists());
    let all: Vec<u32> =
        servers.map(|it| it.file_name().to_str().unwrap().parse().unwrap()).collect();
    assert!(
        all.len() > 1,
        "an upgrade needs two versions of Postgres, and only {all:?} is installed"
    );
    (*all.iter().min().unwrap(), *all.iter().max().unwrap())
}

pub(super) fn bindir(version: u32) -> PathBuf {
    format!("/usr/lib/postgresql/{version}/bin").into()
}

pub(super) struct Server {
    process: Option<Process>,
    pub version: u32,
    pub data: PathBuf,
    pub wire: Wire,
    /// For its socket, its log and its copies.
    pub dir: tempfile::TempDir,
}

impl Server {
    /// It is not started yet. `data` is in its own directory, unless it is given.
    pub(super) async fn new(version: u32, data: Option<PathBuf>) -> Self {
        let (dir, port) = (directory(), free_port());
        let wire = Wire::new(port, ([127, 0, 0, 2], port).into()).await;
        Self {
            process: None,
            version,
            data: data.unwrap_or_else(|| dir.path().join("data")),
            wire,
            dir,
        }
    }

    pub(super) fn run(&self, program: &str, args: &[&str]) {
        Process::start(
            &bindir(self.version).join(program),
            args,
            &self.dir.path().join(program),
            true,
        )
        .finish(program);
    }

    /// Makes its data directory.
    pub(super) fn initdb(&self) {
        let data = self.data.to_str().unwrap();
        self.run("initdb", &["-D", data, "-A", "trust", "--no-sync", "--no-locale", "-E", "UTF8"]);
    }

    pub(super) fn configure(&self, file: &str, lines: &str) {
        let path = self.data.join(file);
        fs::write(&path, lines.to_owned() + &fs::read_to_string(&path).unwrap()).unwrap();
    }

    pub(super) async fn start(&mut self) {
        let (port, sockets) = (self.wire.port.to_string(), self.dir.path().to_str().unwrap());
        let args =
            ["-D", self.data.to_str().unwrap(), "-p", &port, "-k", sockets, "-h", "127.0.0.2"];
        let log = self.dir.path().join("log");
        let process = Process::start(&bindir(self.version).join("postgres"), &args, &log, true);
        self.process = Some(process.ending_with(Signal::SIGQUIT));
        eventually("Postgres answers", async || {
            self.connect("postgres", "postgres").await.map(drop)
        })
        .await;
    }

    /// As in a crash.
    pub(super) fn stop(&mut self) {
        self.process = None;
    }

    /// Asks for a smart shutdown, and waits for its end.
    pub(super) fn shut_down(&mut self) {
        let process = self.process.take().unwrap();
        process.signal(Signal::SIGTERM);
        process.ends();
    }

    /// Sends `signal` to all its processes.
    pub(super) fn signal(&self, signal: Signal) {
        let process = self.process.as_ref().unwrap();
        process.signal(signal);
        let children =
            fs::read_to_string(format!("/proc/{0}/task/{0}/children", process.pid())).unwrap();
        for pid in children.split_whitespace() {
            let _ = kill(Pid::from_raw(pid.parse().unwrap()), signal);
        }
    }

    /// Makes a standby that stops following at once.
    pub(super) fn copy(&self) -> PathBuf {
        let (copy, port) = (self.dir.path().join("copy"), self.wire.port.to_string());
        self.run(
            "pg_basebackup",
            &[
                "-D",
                copy.to_str().unwrap(),
                "-h",
                self.dir.path().to_str().unwrap(),
                "-p",
                &port,
                "-c",
                "fast",
            ],
        );
        fs::write(copy.join("standby.signal"), "").unwrap();
        copy
    }

    /// Crashes, and promotes the `copy` in its place.
    pub(super) async fn fail_over_to(&mut self, copy: &Path) {
        self.stop();
        self.data = copy.to_owned();
        self.start().await;
        self.sql("postgres", "SELECT pg_promote()").await;
    }

    /// The superuser may also write to a passive cluster, as one who insists.
    pub(super) async fn connect(
        &self,
        user: &str,
        database: &str,
    ) -> Result<Client, tokio_postgres::Error> {
        let mut config = tokio_postgres::Config::new();
        config
            .host_path(self.dir.path())
            .port(self.wire.port)
            .user(user)
            .dbname(database)
            .application_name("pgcm test");
        if user == "postgres" {
            config.options("-c default_transaction_read_only=off");
        }
        let (client, connection) = config.connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Runs `sql` as a superuser, and returns the first value of the last row.
    pub(super) async fn sql(&self, database: &str, sql: &str) -> String {
        let client = self.connect("postgres", database).await.unwrap();
        let messages =
            client.simple_query(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
        let value = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
            _ => None,
        };
        messages.iter().rev().find_map(value).unwrap_or_default()
    }

    /// A session like those of the commands.
    pub(super) async fn session(&self, database: &str) -> Sql {
        let client = self.connect("postgres", database).await.unwrap();
        client.batch_execute("SET search_path = pg_catalog").await.unwrap();
        Sql::new(Ok(client), String::new(), hang_limit()).await.unwrap()
    }

    /// Changes a setting with `ALTER SYSTEM`. An empty `value` resets it.
    pub(super) async fn alter_system(&self, name: &str, value: &str) {
        let change = if value.is_empty() {
            format!("RESET {name}")
        } else {
            format!("SET {name} = '{value}'")
        };
        self.sql("postgres", &format!("ALTER SYSTEM {change}")).await;
        let loaded = "SELECT pg_conf_load_time()";
        let before = self.sql("postgres", "SELECT pg_conf_load_time(), pg_reload_conf()").await;
        eventually("Postgres has read it", async || self.sql("postgres", loaded).await != before)
            .await;
    }

    pub(super) async fn has_all(&self, written: &crate::support::switch::Written) {
        written.is_all_at(async |database, sql| self.sql(database, sql).await).await;
    }

    pub(super) async fn is_fenced(&self) -> bool {
        let refusal = self.connect("app", "app").await.err();
        refusal.is_some_and(|it| {
            it.code() == Some(&tokio_postgres::error::SqlState::TOO_MANY_CONNECTIONS)
        })
    }
}
