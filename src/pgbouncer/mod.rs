//! PgBouncer's admin console: one Unix socket for each process.
//!
//! Columns are found by name, because PgBouncer versions have different columns in a different order.

pub mod all;
pub mod backend;
pub mod by_name;
mod columns;
pub mod exclusive;
pub mod files;
pub mod ini;
pub mod login;
pub mod lull;
pub mod overrides;
pub mod retire;
mod salt;
pub mod sandbox;
pub mod secrets;
mod show;
pub mod shown;
mod shutdown;
pub mod tally;
pub mod version;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pgcm_postgres::local::rows_of;
use pgcm_system::files::FileError;
use tokio::{net::UnixStream, task::JoinSet, time::timeout};
use tokio_postgres::{Client, NoTls, SimpleQueryRow};

use crate::{
    config::password::Password,
    pgbouncer::{
        columns::Columns,
        overrides::Overrides,
        shown::{CONSOLE, Flow},
    },
};

/// The setting with the file that PgBouncer was started with.
pub const FILE: &str = "conffile";

/// The setting with the time for which a pool tries no login to Postgres after one has failed.
pub(crate) const LOGIN_RETRY: &str = "server_login_retry";

/// The admin console of a PgBouncer process, and the user to log in with.
#[derive(Debug, Clone)]
pub struct Console {
    socket: PathBuf,
    user: String,
    password: Option<Password>,
    limit: Duration,
    /// Clones share them.
    overrides: Arc<Overrides>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    #[error("cannot open PgBouncer's socket {socket}; is PgBouncer running?")]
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
        Self { socket, user, password: None, limit, overrides: Arc::default() }
    }

    /// Logs in with `password`. A file is read for each login, so a new password needs no restart.
    pub fn with_password(self, password: Option<Password>) -> Self {
        Self { password, ..self }
    }

    /// Records in `file` which settings it replaces, and takes over those that an earlier process has left there.
    pub fn with_overrides(self, file: PathBuf) -> Self {
        Self { overrides: Arc::new(Overrides::recall(file)), ..self }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The TCP port of this PgBouncer, which is a part of the name of its socket.
    pub fn port(&self) -> Option<u16> {
        self.socket.extension()?.to_str()?.parse().ok()
    }

    /// Opens a new session. Dropping it closes the connection at once.
    pub async fn connect(&self) -> Result<Session, ConsoleError> {
        timeout(self.limit, self.open())
            .await
            .unwrap_or(Err(ConsoleError::TimedOut { command: "the login", limit: self.limit }))
    }

    /// Like [`Self::connect`], but returns `None` if this PgBouncer does not run.
    pub async fn connect_if_running(&self) -> Result<Option<Session>, ConsoleError> {
        match self.connect().await {
            Err(ConsoleError::NotThere { .. }) => Ok(None),
            session => session.map(Some),
        }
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
        let mut driver = JoinSet::new();
        // The caller that waits for an answer gets the error.
        driver.spawn(async move { drop(connection.await) });
        let (limit, overrides) = (self.limit, Arc::clone(&self.overrides));
        Ok(Session { client, pid, _driver: driver, limit, overrides })
    }
}

/// An open console connection.
pub struct Session {
    client: Client,
    /// PgBouncer's process, if the kernel names it.
    pid: Option<i32>,
    /// Closes the socket when the session ends, even if a PAUSE is still unanswered.
    _driver: JoinSet<()>,
    limit: Duration,
    overrides: Arc<Overrides>,
}

impl Session {
    /// Makes new queries wait, and returns when no transaction is open any more.
    ///
    /// # Errors
    /// [`ConsoleError::TimedOut`] after `limit`. PgBouncer continues to pause until it gets RESUME over another
    /// connection.
    pub async fn pause(&self, limit: Duration) -> Result<(), ConsoleError> {
        self.send("PAUSE", "PAUSE", limit).await.map(drop)
    }

    /// Lets queries flow again.
    ///
    /// # Errors
    /// [`ConsoleError::NotPaused`] if they already flow.
    pub async fn resume(&self) -> Result<(), ConsoleError> {
        self.run("RESUME").await.map(drop)
    }

    /// Whether queries flow. A database that is paused by name does not count.
    pub async fn flow(&self) -> Result<Flow, ConsoleError> {
        match self.run("SHOW STATE").await {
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
        match self.run("PAUSE pgbouncer").await {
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

    /// Disconnects a client, and closes the connection to Postgres that it uses. PgBouncer has this since 1.24.
    pub async fn end_client(&self, id: u64) -> Result<(), ConsoleError> {
        let command = "KILL_CLIENT";
        match self.send(command, &format!("{command} {id}"), self.limit).await {
            // The client has left by itself.
            Ok(_) | Err(ConsoleError::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes [`Self::databases`] list [`UNNAMED`](shown::UNNAMED) for a moment. Returns whether PgBouncer has an entry
    /// `*` for that. Only for a PgBouncer without clients.
    pub async fn add_unnamed(&self) -> Result<bool, ConsoleError> {
        match self.run("DISABLE pgcm_unnamed_database").await {
            Ok(_) => Ok(true),
            Err(ConsoleError::Refused { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn run(&self, command: &'static str) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        self.send(command, command, self.limit).await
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
        Ok(rows_of(answer).collect())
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
