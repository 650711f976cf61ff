//! A real Postgres, listening on 127.0.0.1 and 127.0.0.2.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use nix::sys::signal::Signal;
use pgcm_postgres::observer::PostgresOptions;
use pgcm_testing::hang_limit;
use tokio_postgres::{Client, Config, Error, NoTls};

use super::{
    eventually, free_port,
    process::{Process, directory, postgres_binary},
};

pub struct Postgres {
    process: Process,
    dir: tempfile::TempDir,
    pub port: u16,
}

/// Makes a cluster and starts it; anybody may log in.
pub async fn start_postgres() -> Postgres {
    start_postgres_with(directory(), &[]).await
}

/// The same in `dir`, which user postgres owns, with `settings` such as `wal_level=logical`.
pub async fn start_postgres_with(dir: tempfile::TempDir, settings: &[&str]) -> Postgres {
    let paths = [new_cluster(), dir.path().join("data")];
    let [from, to] = paths.each_ref().map(|path| path.to_str().expect("UTF-8"));
    let log = dir.path().join("copy.log");
    Process::start(Path::new("/bin/cp"), &["-a", from, to], &log, true).finish("cp");
    serve(dir, settings).await
}

/// A data directory that nobody changes. initdb takes longer than most tests, so the tests of one run share its result.
/// A test that finds none makes it, and it appears all at once.
fn new_cluster() -> PathBuf {
    let run = env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    let shared = env::temp_dir().join(format!("pgcm-initdb-{run}"));
    if !shared.exists() {
        let dir = directory();
        let data = dir.path().join("data");
        let text = data.to_str().expect("UTF-8");
        let args = ["-D", text, "-A", "trust", "-U", "postgres", "--no-sync", "--no-locale"];
        let initdb = postgres_binary("initdb");
        Process::start(&initdb, &args, &dir.path().join("log"), true).finish("initdb");
        let moved = fs::rename(&data, &shared);
        assert!(shared.exists(), "{moved:?}");
    }
    shared
}

/// A standby of `primary` that calls itself `name`.
pub async fn start_standby(primary: &Postgres, name: &str) -> Postgres {
    let dir = directory();
    let data = dir.path().join("data");
    let source =
        format!("host=127.0.0.1 port={} user=postgres application_name={name}", primary.port);
    let args = ["-D", data.to_str().expect("UTF-8"), "-d", &source, "-R", "-c", "fast"];
    let log = dir.path().join("backup.log");
    Process::start(&postgres_binary("pg_basebackup"), &args, &log, true).finish("pg_basebackup");
    serve(dir, &[]).await
}

/// Starts what is in the directory `data` below `dir`.
async fn serve(dir: tempfile::TempDir, settings: &[&str]) -> Postgres {
    let (data, port) = (dir.path().join("data"), free_port());
    let sockets = dir.path().to_str().expect("UTF-8");
    let port_text = port.to_string();
    let data = data.to_str().expect("UTF-8");
    let mut args =
        vec!["-D", data, "-p", &port_text, "-k", sockets, "-h", "127.0.0.1,127.0.0.2", "-F"];
    settings.iter().for_each(|setting| args.extend(["-c", setting]));
    let log: &Path = &dir.path().join("log");
    let process = Process::start(&postgres_binary("postgres"), &args, log, true);
    let postgres = Postgres { process: process.ending_with(Signal::SIGQUIT), dir, port };
    eventually("Postgres answers", || async {
        postgres.process.assert_runs();
        connect(postgres.port, "postgres").await.map(drop)
    })
    .await;
    postgres
}

impl Postgres {
    /// How supervise on the same machine reaches it.
    pub fn options(&self) -> PostgresOptions {
        PostgresOptions {
            socket_dir: self.socket_dir().to_owned(),
            remote: None,
            address: None,
            port: self.port,
            user: "postgres".to_owned(),
            database: "postgres".to_owned(),
            query_timeout: hang_limit(),
        }
    }

    /// Where its Unix socket is.
    pub fn socket_dir(&self) -> &Path {
        self.dir.path()
    }

    /// Sends `signal` to the postmaster.
    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }
}

/// A client of whatever listens on `port`. Use `simple_query`: a pooler may stand in between.
pub async fn connect(port: u16, database: &str) -> Result<Client, Error> {
    connect_by(&login("127.0.0.1", port, "postgres", database)).await
}

/// Where a client logs in, and as whom.
pub fn login(host: &str, port: u16, user: &str, database: &str) -> Config {
    let mut config = Config::new();
    config.host(host).port(port).user(user).dbname(database);
    config
}

pub async fn connect_by(config: &Config) -> Result<Client, Error> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Runs ALTER SYSTEM SET for each of `settings`, such as `ssl = on`, and then reloads.
pub async fn reconfigure(client: &Client, settings: &[&str]) {
    for setting in settings {
        client.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await.expect(setting);
    }
    client.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
}

/// Starts a `program` of Postgres that connects to `port`.
pub fn start_client(program: &str, port: u16, args: &[&str], log: &Path) -> Process {
    let port = port.to_string();
    let server = ["-h", "127.0.0.1", "-p", port.as_str(), "-U", "postgres"];
    Process::start(&postgres_binary(program), &[&server[..], args].concat(), log, true)
}

/// Starts pg_receivewal. The WAL and the file `log` are in `dir`, which user postgres owns.
pub fn start_receivewal(port: u16, dir: &Path) -> Process {
    start_client("pg_receivewal", port, &["-D", dir.to_str().expect("UTF-8")], &dir.join("log"))
}

/// The only value of the only row.
pub async fn value(client: &Client, query: &str) -> String {
    let rows = client.simple_query(query).await.unwrap_or_else(|error| panic!("{query}: {error}"));
    rows.iter()
        .find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        })
        .unwrap_or_else(|| panic!("{query}: no value"))
}
