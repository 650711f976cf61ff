//! Opens SQL sessions that behave the same on every server.
//!
//! A role, a database or the server's configuration can change what a statement means, or how long it may take. pgcm
//! connects as a superuser. If someone put their own function or operator before the built-in one, it would run with
//! superuser rights. So each session sets everything that its statements depend on, in the startup packet. This
//! overrides `ALTER ROLE … SET`, `ALTER DATABASE … SET` and the configuration files.

use std::{
    fmt,
    future::Future,
    io,
    path::{Path, PathBuf},
    pin::Pin,
    time::Duration,
};

use pgcm_system::files;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
    time::timeout,
};
use tokio_postgres::{Client, Config, Connection, NoTls, error::SqlState};

use crate::installation;

/// The settings of every session, including replication connections. Any role may set these.
const SETTINGS: [(&str, &str); 10] = [
    ("search_path", "pg_catalog"),
    ("role", "none"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("default_transaction_read_only", "off"),
    // A standby rejects queries under `serializable`.
    ("default_transaction_isolation", r"read\ committed"),
    ("default_transaction_deferrable", "off"),
    ("standard_conforming_strings", "on"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
];

/// The first major version with login triggers. If one writes, nobody can log in to a standby.
const LOGIN_TRIGGERS: u32 = 17;

/// Refusals that do not depend on the database, as classes of SQLSTATE: the user may not log in, there are too many
/// connections, or the server starts or stops.
const FOR_ALL_DATABASES: [&str; 3] = ["28", "53", "57"];

/// Time limits that only newer servers have, with the first major version that has them.
const NEWER_LIMITS: [(&str, u32); 2] = [("idle_session_timeout", 14), ("transaction_timeout", 17)];

#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("nothing listens at {path}")]
    NotListening { path: PathBuf, source: io::Error },
    #[error("Postgres accepts no connections at {path}: too many are waiting")]
    Full { path: PathBuf },
    #[error("cannot open a session on {host}")]
    Remote { host: String, source: tokio_postgres::Error },
    #[error("Postgres did not accept a session of {user} within {limit:?}")]
    TimedOut { user: String, limit: Duration },
    #[error("Postgres rejected a session of {user}")]
    Refused { user: String, source: tokio_postgres::Error },
}

impl SessionError {
    /// Whether another database may accept the session. This one does not exist, for example, or allows no connections.
    pub fn is_about_database(&self) -> bool {
        let Some(code) = self.refusal().and_then(tokio_postgres::Error::code) else { return false };
        !FOR_ALL_DATABASES.iter().any(|class| code.code().starts_with(class))
    }

    /// Whether the server accepts nobody now, because it starts, stops, or recovers from a crash.
    pub fn accepts_nobody(&self) -> bool {
        let code = self.refusal().and_then(tokio_postgres::Error::code);
        code == Some(&SqlState::CANNOT_CONNECT_NOW)
    }

    /// What the server answered.
    pub fn refusal(&self) -> Option<&tokio_postgres::Error> {
        match self {
            Self::Refused { source, .. } | Self::Remote { source, .. } => Some(source),
            _ => None,
        }
    }

    /// Whether the server does not know a setting of the session.
    fn is_about_setting(&self) -> bool {
        let code = self.refusal().and_then(tokio_postgres::Error::code);
        code == Some(&SqlState::UNDEFINED_OBJECT)
    }
}

/// A session that has begun, and the server's version.
pub type Begun = Result<(Client, String), SessionError>;

/// A server on another machine. This crate knows no TLS, so the caller provides the connection.
pub trait Remote: fmt::Debug + Send + Sync {
    /// Begins a session with the user, the database and the settings in `config`. [`begin`] does the last step.
    fn connect(&self, config: Config) -> Pin<Box<dyn Future<Output = Begun> + Send + '_>>;
}

/// Where a server accepts sessions.
#[derive(Debug, Clone, Copy)]
pub enum Server<'a> {
    /// At a Unix socket of this machine.
    Socket(&'a Path),
    Remote(&'a dyn Remote),
}

/// A server, and the user that connects to it.
#[derive(Debug, Clone, Copy)]
pub struct Login<'a> {
    pub server: Server<'a>,
    /// Must be a superuser, who can use the reserved connections if all others are in use.
    pub user: &'a str,
    pub database: &'a str,
    /// The server's [`major_version`]. 0 if it is not known.
    pub version: u32,
    /// As shown in `pg_stat_activity`.
    pub application: &'a str,
    /// Time limit for connecting. The server also applies it to each statement.
    pub limit: Duration,
}

/// Opens a session. Never blocks, even if the postmaster hangs.
///
/// # Errors
/// [`SessionError`], after `limit` at the latest.
pub async fn open(login: Login<'_>) -> Result<Client, SessionError> {
    let Login { server, user, database, version, application, limit } = login;
    let refused = |source| SessionError::Refused { user: user.to_owned(), source };
    let mut config = Config::new();
    config.user(user).dbname(database).application_name(application);
    let settings = format!("{} -c lc_messages=C", options(limit));
    let without_triggers = format!("{settings} -c event_triggers=off");
    config.options(if version < LOGIN_TRIGGERS { &settings } else { &without_triggers });
    let connecting = async {
        let (client, version) = match server {
            Server::Socket(socket) => {
                let stream = UnixStream::connect(socket).await;
                let stream = stream.map_err(|source| unheard(socket, source))?;
                begin(config.connect_raw(stream, NoTls).await.map_err(refused)?)
            }
            Server::Remote(remote) if version > 0 => remote.connect(config).await?,
            Server::Remote(remote) => {
                let mut newest = config.clone();
                newest.options(&without_triggers);
                match remote.connect(newest).await {
                    Err(error) if error.is_about_setting() => remote.connect(config).await?,
                    begun => begun?,
                }
            }
        };
        let newer = newer_limits(&version);
        if !newer.is_empty() {
            client.batch_execute(&newer).await.map_err(refused)?;
        }
        Ok(client)
    };
    let timed_out = || SessionError::TimedOut { user: user.to_owned(), limit };
    timeout(limit, connecting).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Runs the connection until the client is dropped. Also returns the version of the server.
pub fn begin<S, T>((client, connection): (Client, Connection<S, T>)) -> (Client, String)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let version = connection.parameter("server_version").unwrap_or_default().to_owned();
    // Its errors are reported to the code that waits for an answer.
    tokio::spawn(connection);
    (client, version)
}

/// The major version of the server behind `socket`, from its files. 0 if they cannot be read.
///
/// A server refuses a session with a setting that it does not know, so this must be known before.
pub fn major_version(socket: &Path) -> u32 {
    let read = || {
        let version = files::read(&data_directory(socket)?.join("PG_VERSION")).ok()?;
        installation::major_version(&version)
    };
    read().unwrap_or(0)
}

/// The data directory of the server behind `socket`, from the second line of the socket's lock file.
pub(crate) fn data_directory(socket: &Path) -> Option<PathBuf> {
    let lock = files::read(&socket.with_added_extension("lock")).ok()?;
    lock.lines().nth(1).map(PathBuf::from)
}

/// The value of libpq's `options` that gives a session these settings. The server cancels a statement after `limit`.
pub fn options(limit: Duration) -> String {
    let mut text = format!("-c statement_timeout={}", limit.as_millis().max(1));
    for (name, value) in SETTINGS {
        text.push_str(&format!(" -c {name}={value}"));
    }
    text
}

/// [`options`], with those that only newer servers know, for a server of this major `version`.
pub fn all_options(version: u32, limit: Duration) -> String {
    let limits = NEWER_LIMITS.iter().filter(|(_, since)| version >= *since);
    let triggers = if version < LOGIN_TRIGGERS { "" } else { " -c event_triggers=off" };
    limits.fold(options(limit) + triggers, |all, (name, _)| format!("{all} -c {name}=0"))
}

fn unheard(socket: &Path, source: io::Error) -> SessionError {
    let path = socket.to_owned();
    match source.kind() {
        // The queue of a postmaster that accepts no connections. A blocking connect would wait forever.
        io::ErrorKind::WouldBlock => SessionError::Full { path },
        _ => SessionError::NotListening { path, source },
    }
}

fn newer_limits(server_version: &str) -> String {
    let major = installation::major_version(server_version).unwrap_or(0);
    let known = NEWER_LIMITS.iter().filter(|(_, since)| major >= *since);
    known.map(|(name, _)| format!("SET {name} = 0;")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_that_the_server_knows_are_lifted() {
        assert_eq!(newer_limits("13.21 (Debian 13.21-0+deb11u1)"), "");
        assert_eq!(newer_limits("15.9"), "SET idle_session_timeout = 0;");
        let both = "SET idle_session_timeout = 0;SET transaction_timeout = 0;";
        assert_eq!([newer_limits("17.2"), newer_limits("18beta1")], [both, both]);
    }

    #[test]
    fn the_version_is_known_before_the_first_session() {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join(".s.PGSQL.5432");
        assert_eq!(major_version(&socket), 0);
        let lock = format!("4711\n{}\n1754000000\n5432\n", dir.path().display());
        std::fs::write(dir.path().join(".s.PGSQL.5432.lock"), lock).expect("written");
        std::fs::write(dir.path().join("PG_VERSION"), "17\n").expect("written");
        assert_eq!(major_version(&socket), 17);
    }
}
