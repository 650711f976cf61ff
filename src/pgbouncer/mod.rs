//! PgBouncer's admin console: one Unix socket for each process.
//!
//! Columns are found by name, because PgBouncer versions have different columns in a different order.

pub mod all;
mod columns;
pub mod exclusive;
pub mod files;
pub mod ini;
pub mod listeners;
pub mod login;
pub mod secrets;
pub mod shown;
mod shutdown;
pub mod trial;

use std::{
    collections::HashMap,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_postgres::terminated::Backend;
use pgcm_system::files::FileError;
use tokio::{net::UnixStream, task::JoinHandle, time::timeout};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, SimpleQueryRow};

use crate::{
    config::password::Password,
    pgbouncer::{
        columns::{Columns, address},
        shown::{Blocker, CONSOLE, Flow, Pool, ShownDatabase},
    },
};

/// Lists the connections to Postgres.
const SERVERS: &str = "SHOW SERVERS";
/// The setting with the file that PgBouncer was started with.
pub const FILE: &str = "conffile";

/// The admin console of a PgBouncer process, and the user to log in with.
#[derive(Debug, Clone)]
pub struct Console {
    socket: PathBuf,
    user: String,
    password: Option<Password>,
    limit: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    #[error("cannot open PgBouncer's socket {socket}; is PgBouncer running?", socket = .socket.display())]
    NotThere { socket: PathBuf, source: io::Error },
    #[error("PgBouncer rejected the login of console user {user}")]
    Login { user: String, source: tokio_postgres::Error },
    #[error("cannot read the password for PgBouncer's console (pgbouncer.password-file)")]
    Password(#[source] FileError),
    #[error("PgBouncer refused {command}: {message}")]
    Refused { command: &'static str, message: String },
    #[error("PgBouncer is already paused or suspended")]
    AlreadyPaused,
    #[error("PgBouncer is not paused")]
    NotPaused,
    #[error("PgBouncer is shutting down")]
    ShuttingDown,
    #[error("this PgBouncer does not know {command}")]
    Unknown { command: &'static str },
    #[error("PgBouncer did not answer {command} within {limit:?}")]
    TimedOut { command: &'static str, limit: Duration },
    #[error("PgBouncer closed the console during {command}")]
    Closed { command: &'static str, source: tokio_postgres::Error },
    #[error("PgBouncer's answer to {command} has no usable column {column}")]
    Column { command: &'static str, column: &'static str },
}

impl Console {
    /// `limit` is the maximum time to connect, and for each command without its own limit.
    pub fn new(socket: PathBuf, user: String, limit: Duration) -> Self {
        Self { socket, user, password: None, limit }
    }

    /// Logs in with `password`. A file is read for each login, so a new password needs no restart.
    pub fn with_password(self, password: Option<Password>) -> Self {
        Self { password, ..self }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Opens a new session. Dropping it closes the connection at once.
    pub async fn connect(&self) -> Result<Session, ConsoleError> {
        timeout(self.limit, self.open())
            .await
            .unwrap_or(Err(ConsoleError::TimedOut { command: "the login", limit: self.limit }))
    }

    async fn open(&self) -> Result<Session, ConsoleError> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|source| ConsoleError::NotThere { socket: self.socket.clone(), source })?;
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        let mut config = tokio_postgres::Config::new();
        config.user(&self.user).dbname(CONSOLE).application_name("pgcm");
        if let Some(password) = &self.password {
            config.password(password.read().map_err(ConsoleError::Password)?);
        }
        let (client, connection) = config.connect_raw(stream, NoTls).await.map_err(|source| {
            match source.as_db_error() {
                Some(error) if shuts_down(error.message()) => ConsoleError::ShuttingDown,
                _ => ConsoleError::Login { user: self.user.clone(), source },
            }
        })?;
        let driver = Driver(tokio::spawn(async move {
            // The caller that waits for an answer gets the error.
            let _ = connection.await;
        }));
        Ok(Session { client, pid, _driver: driver, limit: self.limit })
    }
}

/// An open console connection.
pub struct Session {
    client: Client,
    /// PgBouncer's process, if the kernel names it.
    pid: Option<i32>,
    _driver: Driver,
    limit: Duration,
}

/// Closes the socket when the session ends, even if a PAUSE is still unanswered.
struct Driver(JoinHandle<()>);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Session {
    /// Makes new queries wait, and returns when no transaction is open any more.
    ///
    /// # Errors
    /// [`ConsoleError::TimedOut`] after `limit`. PgBouncer continues to pause until it gets RESUME over another
    /// connection.
    pub async fn pause(&self, limit: Duration) -> Result<(), ConsoleError> {
        self.run("PAUSE", limit).await.map(drop)
    }

    /// Lets queries flow again.
    ///
    /// # Errors
    /// [`ConsoleError::NotPaused`] if they already flow.
    pub async fn resume(&self) -> Result<(), ConsoleError> {
        self.run("RESUME", self.limit).await.map(drop)
    }

    /// Makes PgBouncer read its configuration again. Some versions report success for a file that they cannot use, so
    /// the caller must check the result.
    pub async fn reload(&self) -> Result<(), ConsoleError> {
        self.run("RELOAD", self.limit).await.map(drop)
    }

    /// Whether queries flow. A database that is paused by name does not count.
    pub async fn flow(&self) -> Result<Flow, ConsoleError> {
        match self.run("SHOW STATE", self.limit).await {
            Ok(rows) => {
                let active = rows.iter().find(|row| row.text("key") == Some("active"));
                match active.and_then(|row| row.text("value")) {
                    Some("yes") => Ok(Flow::Active),
                    Some(_) => Ok(Flow::Held),
                    None => Err(ConsoleError::Column { command: "SHOW STATE", column: "active" }),
                }
            }
            Err(ConsoleError::Unknown { .. }) => self.flow_by_probe().await,
            Err(error) => Err(error),
        }
    }

    /// PgBouncer before 1.19 has no SHOW STATE. Instead, this tries to pause the console's own database. That never
    /// works, but the error shows whether PgBouncer is paused.
    async fn flow_by_probe(&self) -> Result<Flow, ConsoleError> {
        match self.run("PAUSE pgbouncer", self.limit).await {
            Err(ConsoleError::AlreadyPaused) => Ok(Flow::Held),
            Err(ConsoleError::Refused { message, .. })
                if message.contains("cannot pause admin") =>
            {
                Ok(Flow::Active)
            }
            Err(error) => Err(error),
            Ok(_) => Err(ConsoleError::Unknown { command: "SHOW STATE" }),
        }
    }

    /// Host and port of each database, without the console's own.
    pub async fn databases(&self) -> Result<Vec<ShownDatabase>, ConsoleError> {
        let command = "SHOW DATABASES";
        let rows = self.run(command, self.limit).await?;
        let shown = rows.iter().map(|row| {
            Ok(ShownDatabase {
                name: row.required(command, "name")?,
                host: row.text("host").filter(|host| !host.is_empty()).map(str::to_owned),
                port: row.required(command, "port")?,
                paused: row.number("paused").unwrap_or(0) != 0,
                disabled: row.number("disabled").unwrap_or(0) != 0,
            })
        });
        let mut shown = shown.collect::<Result<Vec<_>, ConsoleError>>()?;
        shown.retain(|database| database.name != CONSOLE);
        Ok(shown)
    }

    /// The users that databases have instead of their clients' users (`user=` in `[databases]`).
    pub async fn forced_users(&self) -> Result<Vec<String>, ConsoleError> {
        let rows = self.run("SHOW DATABASES", self.limit).await?;
        let users = rows.iter().filter_map(|row| row.text("force_user"));
        Ok(users.filter(|user| !user.is_empty()).map(str::to_owned).collect())
    }

    /// All pools, without the console's own.
    pub async fn pools(&self) -> Result<Vec<Pool>, ConsoleError> {
        let command = "SHOW POOLS";
        let rows = self.run(command, self.limit).await?;
        let pools = rows.iter().map(|row| {
            let busy = ["sv_tested", "sv_active_cancel", "sv_being_canceled"];
            let active = row
                .number("sv_active")
                .ok_or(ConsoleError::Column { command, column: "sv_active" })?;
            Ok(Pool {
                database: row.required(command, "database")?,
                user: row.required(command, "user")?,
                mode: row.text("pool_mode").unwrap_or_default().to_owned(),
                busy_servers: active
                    + busy.iter().filter_map(|&name| row.number(name)).sum::<u64>(),
                idle_servers: ["sv_idle", "sv_used"]
                    .iter()
                    .filter_map(|&name| row.number(name))
                    .sum(),
                logins: row.number("sv_login").unwrap_or(0),
                active_clients: row.number("cl_active").unwrap_or(0),
                waiting_clients: row.number("cl_waiting").unwrap_or(0),
            })
        });
        let mut pools = pools.collect::<Result<Vec<_>, ConsoleError>>()?;
        pools.retain(|pool| pool.database != CONSOLE);
        Ok(pools)
    }

    /// The number of clients that PgBouncer compares with `max_client_conn`. It includes sessions on the console.
    pub async fn clients(&self) -> Result<u64, ConsoleError> {
        let (command, column) = ("SHOW LISTS", "items");
        let rows = self.run(command, self.limit).await?;
        let used = rows.iter().find(|row| row.text("list") == Some("used_clients"));
        used.and_then(|row| row.number(column)).ok_or(ConsoleError::Column { command, column })
    }

    /// Whether Postgres has answered a query of a client since PgBouncer was started.
    pub async fn has_served(&self) -> Result<bool, ConsoleError> {
        let rows = self.run("SHOW STATS", self.limit).await?;
        let mut of_clients = rows.iter().filter(|row| row.text("database") != Some(CONSOLE));
        Ok(of_clients.any(|row| row.number("total_sent") > Some(0)))
    }

    /// Names of all users that PgBouncer knows without asking Postgres.
    pub async fn users(&self) -> Result<Vec<String>, ConsoleError> {
        let command = "SHOW USERS";
        let rows = self.run(command, self.limit).await?;
        rows.iter().map(|row| row.required(command, "name")).collect()
    }

    /// The open transactions, with the client of each if it is known.
    pub async fn blockers(&self) -> Result<Vec<Blocker>, ConsoleError> {
        let servers = self.used_servers().await?;
        self.with_clients(servers).await
    }

    /// The connections for replication, which PgBouncer has since 1.23. Each lasts as long as its client, and a PAUSE
    /// waits for it.
    pub async fn replication(&self) -> Result<Vec<Blocker>, ConsoleError> {
        let mut servers = self.used_servers().await?;
        servers.retain(|row| row.text("replication").is_some_and(|kind| kind != "none"));
        self.with_clients(servers).await
    }

    /// The used connections to these `addresses` that PgBouncer gives to no other client, because their database has
    /// moved.
    pub async fn outdated(&self, addresses: &[IpAddr]) -> Result<Vec<Blocker>, ConsoleError> {
        let mut servers = self.used_servers().await?;
        servers.retain(|row| {
            row.number("close_needed") == Some(1)
                && address(row).is_some_and(|address| addresses.contains(&address))
        });
        self.with_clients(servers).await
    }

    /// Those connections to Postgres that a client uses now.
    async fn used_servers(&self) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        let mut servers = self.run(SERVERS, self.limit).await?;
        servers.retain(|row| row.text("state") == Some("active"));
        Ok(servers)
    }

    /// Adds its client to each of these rows.
    async fn with_clients(
        &self,
        servers: Vec<SimpleQueryRow>,
    ) -> Result<Vec<Blocker>, ConsoleError> {
        if servers.is_empty() {
            return Ok(Vec::new());
        }
        let clients = self.run("SHOW CLIENTS", self.limit).await?;
        let mut by_link: HashMap<&str, &SimpleQueryRow> = HashMap::new();
        for client in &clients {
            // `link` of a server is the `ptr` of its client. In newer versions it is a number: `id`.
            let links = [client.text("ptr"), client.text("id")].into_iter().flatten();
            by_link.extend(links.map(|link| (link, client)));
        }
        let blockers = servers.iter().map(|row| {
            let client = row.text("link").and_then(|link| by_link.get(link));
            let pid = row.number("remote_pid").and_then(|pid| u32::try_from(pid).ok());
            Ok(Blocker {
                pid: pid.filter(|&pid| pid != 0),
                server: address(row),
                port: row.number("local_port").and_then(|port| u16::try_from(port).ok()),
                database: row.required(SERVERS, "database")?,
                user: row.required(SERVERS, "user")?,
                client: client.and_then(|client| client.text("addr")).map(str::to_owned),
                client_id: client.and_then(|client| client.number("id")),
                waited: Duration::from_secs(client.and_then(|it| it.number("wait")).unwrap_or(0)),
                application: row
                    .text("application_name")
                    .filter(|name| !name.is_empty())
                    .map(str::to_owned),
            })
        });
        blockers.collect()
    }

    /// All connections to Postgres that have logged in.
    pub async fn servers(&self) -> Result<Vec<Backend>, ConsoleError> {
        let backend = |row: &SimpleQueryRow| {
            let port = address(row).and(row.number("local_port")).unwrap_or(0).try_into().ok()?;
            Some(Backend { pid: row.number("remote_pid")?.try_into().ok()?, port })
        };
        Ok(self.run(SERVERS, self.limit).await?.iter().filter_map(backend).collect())
    }

    /// The ports from which clients on other machines have connected.
    pub async fn remote_clients(&self) -> Result<Vec<u16>, ConsoleError> {
        let port = |row: &SimpleQueryRow| {
            address(row)
                .filter(|it| !it.is_loopback() && row.text("addr") != row.text("local_addr"))?;
            row.number("port").filter(|_| row.text("database") != Some(CONSOLE))?.try_into().ok()
        };
        Ok(self.run("SHOW CLIENTS", self.limit).await?.iter().filter_map(port).collect())
    }

    /// Disconnects a client, and closes the connection to Postgres that it uses. PgBouncer has this since 1.24.
    pub async fn end_client(&self, id: u64) -> Result<(), ConsoleError> {
        let command = "KILL_CLIENT";
        match self.send(command, &format!("{command} {id}"), self.limit).await {
            // The client has left by itself.
            Ok(_) | Err(ConsoleError::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The values of `keys` in `SHOW CONFIG`. Missing keys are skipped.
    pub async fn settings(&self, keys: &[&str]) -> Result<Vec<(String, String)>, ConsoleError> {
        let rows = self.run("SHOW CONFIG", self.limit).await?;
        let pairs = rows.iter().filter_map(|row| Some((row.text("key")?, row.text("value")?)));
        Ok(pairs
            .filter(|(key, _)| keys.contains(key))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect())
    }

    /// The file that PgBouncer was started with.
    pub async fn file(&self) -> Result<Option<PathBuf>, ConsoleError> {
        let settings = self.settings(&[FILE]).await?;
        Ok(settings.into_iter().next().map(|(_, file)| PathBuf::from(file)))
    }

    /// Makes [`Self::databases`] list [`UNNAMED`](shown::UNNAMED) if PgBouncer has an entry `*`. Only for a PgBouncer
    /// without clients.
    pub async fn add_unnamed(&self) -> Result<(), ConsoleError> {
        match self.run("DISABLE pgcm_unnamed_database", self.limit).await {
            Ok(_) | Err(ConsoleError::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The version, for example `PgBouncer 1.24.1`.
    pub async fn version(&self) -> Result<String, ConsoleError> {
        let rows = self.run("SHOW VERSION", self.limit).await?;
        let version = rows.first().and_then(|row| row.text("version"));
        Ok(version
            .ok_or(ConsoleError::Column { command: "SHOW VERSION", column: "version" })?
            .to_owned())
    }

    async fn run(
        &self,
        command: &'static str,
        limit: Duration,
    ) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        self.send(command, command, limit).await
    }

    /// Sends `text`, which is `command` with its arguments.
    async fn send(
        &self,
        command: &'static str,
        text: &str,
        limit: Duration,
    ) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        let answer = timeout(limit, self.client.simple_query(text))
            .await
            .map_err(|_| ConsoleError::TimedOut { command, limit })?
            .map_err(|error| judge(command, error))?;
        Ok(answer
            .into_iter()
            .filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            })
            .collect())
    }
}

/// Recognizes errors by their text, because PgBouncer uses the same code for nearly all of them.
fn judge(command: &'static str, error: tokio_postgres::Error) -> ConsoleError {
    let Some(refusal) = error.as_db_error() else {
        return ConsoleError::Closed { command, source: error };
    };
    let message = refusal.message();
    if message.contains("already suspended/paused") || message.contains("already paused") {
        ConsoleError::AlreadyPaused
    } else if message.contains("is not paused") {
        ConsoleError::NotPaused
    } else if shuts_down(message) {
        ConsoleError::ShuttingDown
    } else if message.contains("invalid command") || message.contains("unsupported") {
        ConsoleError::Unknown { command }
    } else {
        ConsoleError::Refused { command, message: message.to_owned() }
    }
}

fn shuts_down(message: &str) -> bool {
    message.contains("shutting down") || message.contains("shut down")
}
