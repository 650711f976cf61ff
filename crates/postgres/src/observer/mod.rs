//! Queries this node's Postgres, normally over its Unix socket. Every query has a time limit, which includes connecting.
//!
//! The connection is reused for the next query. After an error or a timeout it is closed, because a statement may
//! still be running on it.

mod catalogs;
pub mod checkpoint;
pub mod client_settings;
pub mod collations;
pub mod commits;
pub mod databases;
pub mod extensions;
pub mod files;
pub mod hot_pages;
mod last_query;
mod listings;
pub mod omissions;
pub mod own_log;
pub mod pending;
mod pool;
pub mod promotion;
pub mod readiness;
pub mod replication_login;
mod row;
mod secrets;
pub mod sessions;
mod shutdown;
pub mod slots;
pub mod start_test;
pub mod supplies;
pub mod synchronous_commit;
mod unlogged;
mod unseen_files;
mod upstream;
pub mod walsenders;

use std::{
    future::Future,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, de::DeserializeOwned};
use tokio::{sync::watch, task::spawn_blocking, time::timeout};
use tokio_postgres::{
    Client, Row,
    types::{ToSql, Type},
};

pub use crate::observer::{
    readiness::RecoverySettings,
    sessions::Session,
    slots::Slot,
    walsenders::{Receivers, Walsender},
};
use pgcm_system::{listening::listens, user::IdentityError};

use crate::{
    facts::LocalFacts,
    lsn::Lsn,
    observer::pool::{Pool, Priority},
    session::{self, Login, Remote, Server, SessionError},
    upgrade::{Answer, Sql},
};

/// How to reach the Postgres of this node.
#[derive(Debug, Clone)]
pub struct PostgresOptions {
    /// Directory of the Unix socket.
    pub socket_dir: PathBuf,
    /// Set if the node is another machine. `socket_dir` is then not used, and the checks that need the server's files or
    /// processes are left out.
    pub remote: Option<Arc<dyn Remote>>,
    /// Where clients and other nodes reach the server now. `None` if that is not known.
    pub address: Option<watch::Receiver<IpAddr>>,
    pub port: u16,
    /// Must be a superuser, who can run CHECKPOINT and see all sessions.
    pub user: String,
    pub database: String,
    /// Time limit for each query, including the connection.
    pub query_timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    #[error("cannot connect to Postgres")]
    Connect(#[source] SessionError),
    #[error("Postgres refused to {what}")]
    Query { what: &'static str, source: tokio_postgres::Error },
    #[error("Postgres did not {what} within {limit:?}")]
    TimedOut { what: &'static str, limit: Duration },
    #[error("cannot find out which user this process runs as")]
    User(#[source] IdentityError),
    #[error("Postgres gave an unexpected answer when asked to {what}: {answer}")]
    Nonsense { what: &'static str, answer: String },
}

/// Provides the local facts for publishing. Tests replace this trait.
pub trait LocalPostgres: Send + Sync {
    /// What Postgres reports about itself now.
    fn facts(&self) -> impl Future<Output = Result<LocalFacts, PostgresError>> + Send;

    /// The same as in [`Self::facts`], but cheap enough to be asked every few milliseconds.
    fn in_recovery(&self) -> impl Future<Output = Result<bool, PostgresError>> + Send {
        async { Ok(self.facts().await?.in_recovery) }
    }

    /// Disconnects the receivers of WAL that are not among the cluster's `members`, if they were sent everything up to
    /// `end`. Base backups are not touched.
    fn end_receivers(
        &self,
        members: &[String],
        end: Lsn,
    ) -> impl Future<Output = Result<Receivers, PostgresError>> + Send;
}

/// What makes the shutdown of a primary slow, or the move risky.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Burdens {
    /// Names of prepared transactions (2PC). They keep their locks across the move.
    pub prepared_transactions: Vec<String>,
    /// How many WAL segments wait to be archived. `None` if archiving is off.
    pub unarchived_segments: Option<i64>,
    /// The segment that currently cannot be archived.
    pub archive_failing: Option<String>,
    /// How long the oldest segment has waited for the archive.
    #[serde(deserialize_with = "row::milliseconds")]
    pub archive_waits: Duration,
}

/// What makes the promotion of a standby slow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Delays {
    pub replay_paused: bool,
    /// `recovery_min_apply_delay`.
    #[serde(deserialize_with = "row::milliseconds")]
    pub apply_delay: Duration,
    /// Bytes that were received but not yet replayed.
    pub unreplayed_bytes: i64,
}

/// A query parameter and its type.
type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// The Postgres of this node.
pub struct Postgres {
    options: PostgresOptions,
    pool: Arc<Pool>,
    priority: Priority,
    catalogs: Arc<catalogs::Catalogs>,
}

/// `CASE` avoids functions that fail in recovery. This is asked all the time, so it must not use a transaction ID.
const FACTS: &str = "
    SELECT pg_is_in_recovery() AS in_recovery,
           CASE WHEN NOT pg_is_in_recovery()
                THEN substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END AS timeline,
           CASE WHEN NOT pg_is_in_recovery()
                THEN current_setting('transaction_read_only') = 'off'
                ELSE false END AS writable,
           COALESCE(pg_wal_lsn_diff(
               CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_lsn() END,
               '0/0'), 0)::bigint AS written,
           (SELECT system_identifier::text FROM pg_control_system()) AS system_identifier,
           CASE WHEN NOT pg_is_in_recovery()
                THEN (SELECT extract(epoch FROM max(backend_start))::text FROM pg_stat_activity
                      WHERE backend_type = 'checkpointer')
                END AS started_at,
           EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') AS streams";

/// Logical walsenders and backup tools are not standbys. A session in state `startup` has not asked for WAL: usually
/// another node tests whether it can log in. A standby that confirms more than was sent to it has WAL that this server
/// never had. One that has not confirmed anything yet may lack everything.
const STANDBYS: &str = "
    SELECT application_name AS name, host(client_addr) AS address,
           CASE WHEN state = 'streaming' AND flush_lsn > sent_lsn THEN 'diverged'
                ELSE COALESCE(state, '') END AS state,
           COALESCE(sync_state, '') AS sync_state,
           GREATEST(0, COALESCE(pg_wal_lsn_diff(
               CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_lsn() END,
               COALESCE(replay_lsn, '0/0')), 0))::bigint AS replay_lag_bytes
      FROM pg_stat_replication
     WHERE COALESCE(state, '') NOT IN ('backup', 'startup')
       AND pid NOT IN (SELECT active_pid FROM pg_replication_slots
                        WHERE slot_type = 'logical' AND active_pid IS NOT NULL)
     ORDER BY application_name, client_addr";

const BURDENS: &str = "
    SELECT ARRAY(SELECT gid FROM pg_prepared_xacts ORDER BY prepared) AS prepared_transactions,
           CASE WHEN current_setting('archive_mode') <> 'off' THEN
               (SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready') END AS unarchived_segments,
           (SELECT last_failed_wal FROM pg_stat_archiver
             WHERE current_setting('archive_mode') <> 'off'
               AND last_failed_time > COALESCE(last_archived_time, '-infinity')) AS archive_failing,
           1000 * GREATEST(0, CASE WHEN current_setting('archive_mode') <> 'off' THEN
               (SELECT extract(epoch FROM now() - min(modification))::bigint
                  FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready') END) AS archive_waits";

const DELAYS: &str = "
    SELECT CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS replay_paused,
           (SELECT setting::bigint FROM pg_settings WHERE name = 'recovery_min_apply_delay') AS apply_delay,
           CASE WHEN pg_is_in_recovery() THEN GREATEST(0, COALESCE(
               pg_wal_lsn_diff(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()), 0))::bigint
               ELSE 0 END AS unreplayed_bytes";

impl Postgres {
    pub fn new(options: PostgresOptions) -> Self {
        Self {
            options,
            pool: Arc::new(Pool::new()),
            priority: Priority::Urgent,
            catalogs: Arc::default(),
        }
    }

    /// The same server for checks, which ask much at once. Their queries take turns on a few connections, and the wait
    /// for a turn has the same time limit as the query.
    #[must_use]
    pub fn for_checks(&self) -> Self {
        let (options, pool) = (self.options.clone(), self.pool.clone());
        Self { options, pool, priority: Priority::Ordinary, catalogs: self.catalogs.clone() }
    }

    /// Whether the server runs on this machine.
    pub fn is_here(&self) -> bool {
        self.options.remote.is_none()
    }

    /// The address where clients would connect, if the server does not listen there. Also `None` if the kernel does not
    /// say where the server listens.
    pub fn unreachable(&self) -> Option<SocketAddr> {
        let address = self.options.address.as_ref().filter(|_| self.is_here())?;
        let address = *address.borrow();
        let address = SocketAddr::new(address, self.options.port);
        listens(address).is_ok_and(|listens| !listens).then_some(address)
    }

    /// What would make the shutdown of this primary slow.
    pub async fn burdens(&self) -> Result<Burdens, PostgresError> {
        self.one("report what would slow its shutdown", BURDENS).await
    }

    /// What would make the promotion of this standby slow.
    pub async fn delays(&self) -> Result<Delays, PostgresError> {
        self.one("report its replay progress", DELAYS).await
    }

    /// Reads the first row of the answer. Errors say that the server was asked to do `what`.
    async fn one<T: DeserializeOwned>(
        &self,
        what: &'static str,
        sql: &str,
    ) -> Result<T, PostgresError> {
        let rows = self.query(what, sql, &[]).await?;
        let empty = || PostgresError::Nonsense { what, answer: "0 rows".to_owned() };
        row::read(what, rows.first().ok_or_else(empty)?)
    }

    /// Reads all rows of the answer.
    async fn all<T: DeserializeOwned>(
        &self,
        what: &'static str,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<T>, PostgresError> {
        self.query(what, sql, parameters).await?.iter().map(|it| row::read(what, it)).collect()
    }

    /// Takes one round trip. The parameter types are known, so nothing must be prepared.
    async fn query(
        &self,
        what: &'static str,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, PostgresError> {
        let limit = self.options.query_timeout;
        let late = || PostgresError::TimedOut { what, limit };
        let mut turn = timeout(limit, self.pool.turn(self.priority)).await.map_err(|_| late())?;
        let work = async {
            let client = match turn.idle() {
                Some(client) => client,
                None => self.connect(limit).await.inspect(|_| turn.note_new())?,
            };
            let rows = client.query_typed(sql, parameters).await;
            let rows = rows.map_err(|source| refused(what, source))?;
            Ok((client, rows))
        };
        let (client, rows) = timeout(limit, work).await.unwrap_or_else(|_| Err(late()))?;
        turn.end(client);
        Ok(rows)
    }

    /// Opens a session whose statements may take up to `limit`.
    async fn connect(&self, limit: Duration) -> Result<Client, PostgresError> {
        self.connect_to(&self.options.database, limit).await
    }

    /// Opens a session for a major upgrade, in `database` or in the usual one.
    pub async fn for_upgrade(&self, database: Option<&str>) -> Answer<Sql> {
        let (database, limit) =
            (database.unwrap_or(&self.options.database), self.options.query_timeout);
        Sql::new(self.open(database, limit).await, format!("database {database}"), limit).await
    }

    async fn connect_to(&self, database: &str, limit: Duration) -> Result<Client, PostgresError> {
        self.open(database, limit).await.map_err(PostgresError::Connect)
    }

    fn socket(&self) -> PathBuf {
        self.options.socket_dir.join(format!(".s.PGSQL.{}", self.options.port))
    }

    async fn open(&self, database: &str, limit: Duration) -> Result<Client, SessionError> {
        let options = &self.options;
        let socket = self.socket();
        let (server, version) = match &options.remote {
            Some(remote) => (Server::Remote(&**remote), 0),
            None => {
                let path = socket.clone();
                // If the disk hangs, most of the limit must be left for the session.
                let read = spawn_blocking(move || session::major_version(&path));
                let version = timeout(limit / 4, read).await;
                (Server::Socket(&socket), version.map_or(0, Result::unwrap_or_default))
            }
        };
        let login = Login {
            server,
            user: &options.user,
            database,
            version,
            application: "pgcm supervise",
            limit,
        };
        session::open(login).await.inspect(|_| self.pool.note_login())
    }
}

impl LocalPostgres for Postgres {
    async fn in_recovery(&self) -> Result<bool, PostgresError> {
        self.one("report whether it is primary", "SELECT pg_is_in_recovery()").await
    }

    async fn end_receivers(
        &self,
        members: &[String],
        end: Lsn,
    ) -> Result<Receivers, PostgresError> {
        self.end_walsenders(members, end).await
    }

    async fn facts(&self) -> Result<LocalFacts, PostgresError> {
        let mut facts: LocalFacts = self.one("report whether it is primary", FACTS).await?;
        facts.standbys = self.all("list its standbys", STANDBYS, &[]).await?;
        Ok(facts)
    }
}

fn refused(what: &'static str, source: tokio_postgres::Error) -> PostgresError {
    PostgresError::Query { what, source }
}
