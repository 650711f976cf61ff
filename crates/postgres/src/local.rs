//! Runs SQL on this node as the operating system user of Postgres, and queries other nodes over replication
//! connections.

use std::{
    future::Future,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    command::{CommandError, Output},
    user::Identity,
};
use tokio::time::timeout;
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow, error::SqlState};

use crate::{
    ancestry::Primary,
    conninfo,
    lsn::{Lsn, Position},
    row::Row,
    session::{self, Login, Server, SessionError},
    timeline::History,
};

#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    #[error("cannot connect to the Postgres of this node")]
    Session(#[source] SessionError),
    #[error("Postgres did not answer within {0:?}")]
    TimedOut(Duration),
    #[error("Postgres refused")]
    Refused(#[source] tokio_postgres::Error),
    #[error("Postgres did not return {0}")]
    Incomplete(&'static str),
    #[error("cannot query {address}")]
    Command {
        address: String,
        #[source]
        source: CommandError,
    },
    #[error("{address} did not answer a {kind} connection: {reason}")]
    Unreachable { address: String, kind: &'static str, reason: String },
    #[error("{address} gave an unexpected answer: {answer}")]
    Strange { address: String, answer: String },
}

impl SqlError {
    /// Whether the server was only too slow.
    pub fn is_late(&self) -> bool {
        match self {
            Self::Refused(error) => error.code() == Some(&SqlState::QUERY_CANCELED),
            Self::TimedOut(_)
            | Self::Session(SessionError::TimedOut { .. })
            | Self::Command { source: CommandError::TimedOut { .. }, .. } => true,
            _ => false,
        }
    }

    /// Whether the server accepts nobody now, because it starts, stops, or recovers from a crash.
    pub fn accepts_nobody(&self) -> bool {
        let Self::Session(error) = self else { return false };
        let code = error.refusal().and_then(tokio_postgres::Error::code);
        code == Some(&SqlState::CANNOT_CONNECT_NOW)
    }
}

/// A connection to this node's Postgres.
pub struct Local {
    client: Client,
    limit: Duration,
    /// Whether the server runs on this machine, so that its processes and files are here.
    pub(crate) is_here: bool,
}

/// What the local server reports about itself, read in one round trip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub in_recovery: bool,
    pub sync_names: String,
    pub primary_conninfo: String,
    /// On a primary, the WAL that is flushed to disk. On a standby, the WAL that was received or replayed.
    pub position: Lsn,
    pub replayed: Lsn,
    /// The primary's timeline. `None` in recovery.
    pub timeline: Option<u32>,
    pub checkpoint_timeline: u32,
    /// Whether the checkpointer is idle. It has then applied the settings of the last reload.
    pub checkpointer_idle: bool,
    /// Whether the settings were loaded more than a second ago, so that all processes use them.
    pub settings_settled: bool,
    /// Whether WAL is streaming in. A walreceiver that is still waiting does not count.
    pub receives: bool,
    /// Whether a standby has stopped to replay WAL, for example because it has fewer connections than its primary.
    pub is_paused: bool,
    /// The address of the server that WAL is streaming from.
    pub sender: Option<String>,
    /// Whether it has been streaming from there for more than ten seconds.
    pub is_steady: bool,
    /// Whether `restore_command` is set.
    pub asks_archive: bool,
    /// Whether a standby has read all WAL on its disk. `position` is then the end of that WAL.
    pub exhausted: bool,
    /// The standbys of the primary.
    pub rows: Vec<Row>,
}

impl State {
    /// Whether this standby is told to follow the server at `address`. It may know a second one, for the case that this
    /// one stops.
    pub fn follows(&self, address: &str) -> bool {
        conninfo::servers(&self.primary_conninfo).first().is_some_and(|(_, first)| first == address)
    }
}

/// A standby with more WAL of an old timeline than its primary connects again and again, and streams for a moment each
/// time. Then it has replayed what it never received, and confirms what was never sent to it.
///
/// A standby that was restarted flushes nothing until it receives new WAL, but it writes what it has already.
const STATE: &str = "
select pg_is_in_recovery(),
       current_setting('synchronous_standby_names'),
       current_setting('primary_conninfo'),
       case when pg_is_in_recovery() then greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
            else pg_current_wal_flush_lsn() end,
       pg_last_wal_replay_lsn(),
       case when pg_is_in_recovery() then null
            else substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) end,
       (select timeline_id from pg_control_checkpoint()),
       exists (select from pg_stat_activity where backend_type = 'checkpointer'
               and wait_event in ('CheckpointerMain', 'CheckpointWriteDelay')),
       exists (select from pg_stat_wal_receiver r where status = 'streaming'
               and greatest(flushed_lsn, written_lsn) >= pg_last_wal_replay_lsn() and not exists
               (select from pg_stat_activity a where a.pid = r.pid
                and wait_event = 'WalReceiverUpstreamCatchup')),
       exists (select from pg_stat_activity where backend_type = 'startup'
               and wait_event in ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')),
       current_setting('restore_command') <> '',
       case when pg_is_in_recovery() then pg_is_wal_replay_paused() end,
       pg_conf_load_time() < now() - interval '1 second',
       (select sender_host from pg_stat_wal_receiver),
       exists (select from pg_stat_activity where backend_type = 'walreceiver'
               and backend_start < now() - interval '10 seconds');
select application_name, case when flush_lsn <= sent_lsn then state else 'diverged' end, sync_state, flush_lsn,
       greatest(0, extract(epoch from clock_timestamp() - backend_start))::bigint, host(client_addr),
       case when replay_lsn < flush_lsn then extract(epoch from replay_lag)::bigint end
  from pg_stat_replication where state is not null";

const MAY_REWIND: &str =
    "select bool_and(has_function_privilege(name, 'execute')) from unnest(array[
    'pg_ls_dir(text,boolean,boolean)', 'pg_stat_file(text,boolean)', 'pg_read_binary_file(text)',
    'pg_read_binary_file(text,bigint,bigint,boolean)']) as name";

const TABLESPACES: &str = "select oid, pg_tablespace_location(oid) from pg_tablespace
 where pg_tablespace_location(oid) like '/%'";

const END_SLOT_SYNC: &str =
    "select pg_terminate_backend(pid) from pg_stat_activity where backend_type = 'slotsync worker'";

impl Local {
    /// Connects to the server behind `socket` as `user`. This process must already have that user's rights. `limit`
    /// applies to the connection and to each later query.
    ///
    /// If the database `postgres` does not exist or accepts no connection, the connection is to `template1`.
    pub async fn connect(
        socket: &Path,
        user: &Identity,
        limit: Duration,
    ) -> Result<Self, SqlError> {
        let (user, application) = (user.name.as_str(), "pgcm resource agent");
        let version = session::major_version(socket);
        let server = Server::Socket(socket);
        let login = Login { server, user, database: "postgres", version, application, limit };
        let client = match session::open(login).await {
            Err(error) if error.is_about_database() => {
                session::open(Login { database: "template1", ..login }).await
            }
            opened => opened,
        };
        Ok(Self { client: client.map_err(SqlError::Session)?, limit, is_here: true })
    }

    /// Uses a session that is open already. `limit` applies to each query. `is_here`: the server runs on this machine.
    pub(crate) fn over(client: Client, limit: Duration, is_here: bool) -> Self {
        Self { client, limit, is_here }
    }

    /// Reads the server's state.
    pub async fn state(&self) -> Result<State, SqlError> {
        let messages = self.ask(STATE).await?;
        let mut rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let own = rows.next().ok_or(SqlError::Incomplete("its state"))?;
        let timeline = own.get(5).map(|digits| u32::from_str_radix(digits, 16));
        let primary_conninfo = own.get(2).unwrap_or_default();
        Ok(State {
            in_recovery: own.get(0) == Some("t"),
            sync_names: own.get(1).unwrap_or_default().to_owned(),
            primary_conninfo: primary_conninfo.to_owned(),
            position: lsn(own, 3),
            replayed: lsn(own, 4),
            timeline: timeline.transpose().map_err(|_| SqlError::Incomplete("a timeline"))?,
            checkpoint_timeline: own.get(6).and_then(|id| id.parse().ok()).unwrap_or(0),
            checkpointer_idle: own.get(7) == Some("t"),
            settings_settled: own.get(7) == Some("t") && own.get(12) == Some("t"),
            receives: own.get(8) == Some("t"),
            is_paused: own.get(11) == Some("t"),
            sender: own.get(13).map(|host| conninfo::address_of(primary_conninfo, host)),
            is_steady: own.get(14) == Some("t"),
            asks_archive: own.get(10) == Some("t"),
            exhausted: own.get(8) == Some("t") || own.get(9) == Some("t"),
            rows: rows.map(standby).collect(),
        })
    }

    /// Asks the server to leave recovery, but does not wait for that.
    pub async fn promote(&self) -> Result<(), SqlError> {
        self.ask("select pg_promote(wait => false)").await.map(|_| ())
    }

    /// Ends the wait before the next attempt to receive WAL, if recovery is in it. The settings are reloaded for this.
    ///
    /// If a request to leave recovery comes while the server starts a walreceiver, it first waits for
    /// `wal_retrieve_retry_interval`, which is 5 s by default (seen with 17.12).
    pub async fn wake_recovery(&self) -> Result<(), SqlError> {
        let waits = "backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval'";
        let wake = format!("select pg_reload_conf() from pg_stat_activity where {waits}");
        self.ask(&wake).await.map(|_| ())
    }

    /// Ends the process that synchronises logical slots, if there is one.
    ///
    /// In older releases of 17 and 18 this process can wait for an answer from a dead primary. It then does not
    /// notice a promotion, and the promotion waits for it. A process that starts during the call can be missed, so
    /// one call may not be enough.
    pub async fn end_slot_sync(&self) -> Result<(), SqlError> {
        self.ask(END_SLOT_SYNC).await.map(|_| ())
    }

    pub async fn in_recovery(&self) -> Result<bool, SqlError> {
        self.is("pg_is_in_recovery()").await
    }

    /// Whether the role of this connection is a superuser.
    pub async fn is_superuser(&self) -> Result<bool, SqlError> {
        self.is("current_setting('is_superuser')::bool").await
    }

    /// Whether the database `postgres` exists.
    pub async fn has_database(&self) -> Result<bool, SqlError> {
        self.is("exists (select from pg_database where datname = 'postgres')").await
    }

    pub(super) async fn is(&self, expression: &'static str) -> Result<bool, SqlError> {
        let messages = self.ask(&format!("select {expression}")).await?;
        let answer = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row.get(0) == Some("t")),
            _ => None,
        });
        answer.ok_or(SqlError::Incomplete(expression))
    }

    /// Those of `minimums` that are higher than the server's own settings, which come second.
    pub async fn lacking(
        &self,
        minimums: &[(&'static str, u32)],
    ) -> Result<Vec<(&'static str, u32, u32)>, SqlError> {
        let settings: Vec<_> =
            minimums.iter().map(|(name, _)| format!("current_setting('{name}')")).collect();
        let messages = self.ask(&format!("select {}", settings.join(", "))).await?;
        let row = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let row = row.ok_or(SqlError::Incomplete("its settings"))?;
        let own = |column| row.get(column).and_then(|value| value.parse().ok()).unwrap_or(0);
        let pairs = minimums.iter().enumerate();
        let pairs = pairs.map(|(column, (name, needed))| (*name, own(column), *needed));
        Ok(pairs.filter(|(_, own, needed)| own < needed).collect())
    }

    /// Runs a checkpoint. The time depends on the number of dirty buffers.
    pub async fn checkpoint(&self) -> Result<(), SqlError> {
        self.ask("checkpoint").await.map(|_| ())
    }

    pub(super) async fn ask(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, SqlError> {
        timeout(self.limit, self.client.simple_query(sql))
            .await
            .map_err(|_| SqlError::TimedOut(self.limit))?
            .map_err(SqlError::Refused)
    }
}

fn lsn(row: &SimpleQueryRow, column: usize) -> Lsn {
    row.get(column).and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn seconds(row: &SimpleQueryRow, column: usize) -> Duration {
    Duration::from_secs(row.get(column).and_then(|text| text.parse().ok()).unwrap_or(0))
}

fn standby(row: &SimpleQueryRow) -> Row {
    Row {
        name: row.get(0).unwrap_or_default().to_owned(),
        address: row.get(5).and_then(|address| address.parse().ok()),
        streaming: row.get(1) == Some("streaming"),
        is_named: row.get(2).is_some_and(|state| state != "async"),
        is_sync: matches!(row.get(2), Some("sync" | "quorum")),
        flushed: lsn(row, 3),
        connected: seconds(row, 4),
        replays_late: seconds(row, 6),
    }
}

/// Turns a libpq connection into a replication connection.
pub(super) const REPLICATION: &str = "replication=true";
/// The shortest time limit for a statement on the server.
const LEAST: Duration = Duration::from_secs(1);
/// Returns the system identifier of a server, and how far it has written or received WAL.
const IDENTIFY: &str = "IDENTIFY_SYSTEM";

/// Queries other nodes over replication connections. This needs only the rights that every standby has anyway.
#[derive(Debug, Clone)]
pub struct Remote {
    pub psql: String,
    pub user: Identity,
    /// Like `primary_conninfo`, for the node that is queried.
    pub conninfo: String,
    /// The address of the node, for messages.
    pub address: String,
    /// Time limit for each query.
    pub limit: Duration,
}

impl Remote {
    /// The system identifier, and the timeline and position up to which the node has written or received WAL.
    pub async fn identify(&self) -> Result<(String, Position), SqlError> {
        let answer = self.ask(IDENTIFY).await?;
        self.identity(&answer)
    }

    /// Like [`Self::identify`], but connects in advance. The query is sent when `go` returns the time limit for the
    /// answer.
    pub async fn identify_when(
        &self,
        go: impl Future<Output = Duration> + Send,
    ) -> Result<(String, Position), SqlError> {
        let input = async { (format!("{IDENTIFY};\n"), go.await) };
        let conninfo = self.conninfo_with(REPLICATION);
        // psql stops on a failed command in its arguments, but on one from its input only with ON_ERROR_STOP.
        let args = ["-XAtqw", "-F|", "-v", "ON_ERROR_STOP=1", &conninfo];
        let output = self.user.run_fed(&self.psql, &args, input).await;
        let answer = self.answered(REPLICATION, output)?;
        self.identity(&answer)
    }

    fn identity(&self, answer: &str) -> Result<(String, Position), SqlError> {
        let mut fields = answer.trim().split('|');
        let mut read = || {
            let system = fields.next()?.to_owned();
            let timeline = fields.next()?.parse().ok()?;
            Some((system, Position { timeline, lsn: fields.next()?.parse().ok()? }))
        };
        read().ok_or_else(|| self.strange(answer))
    }

    /// The node's `synchronous_standby_names`: the standbys that its commits wait for.
    pub async fn sync_names(&self) -> Result<String, SqlError> {
        Ok(self.ask("SHOW synchronous_standby_names").await?.trim().to_owned())
    }

    /// The identity of the node and the history of its timeline.
    pub async fn describe(&self) -> Result<Primary, SqlError> {
        let (system, position) = self.identify().await?;
        let history = if position.timeline > 1 {
            let answer = self.ask(&format!("TIMELINE_HISTORY {}", position.timeline)).await?;
            let content = answer.split_once('|').map(|(_, content)| content);
            content.and_then(History::parse).ok_or_else(|| self.strange(&answer))?
        } else {
            History::default()
        };
        Ok(Primary { system, position, history })
    }

    /// Whether the role may execute the functions that pg_rewind needs. This uses a normal connection.
    pub async fn may_rewind(&self) -> Result<bool, SqlError> {
        let answer = self.ask_through("dbname=postgres", "default", MAY_REWIND).await?;
        Ok(answer.trim() == "t")
    }

    /// The OID and the directory of each tablespace. This uses a normal connection.
    pub async fn tablespaces(&self) -> Result<Vec<(String, PathBuf)>, SqlError> {
        let answer = self.ask_through("dbname=postgres", "default", TABLESPACES).await?;
        let lines = answer.lines().filter_map(|line| line.split_once('|'));
        Ok(lines.map(|(oid, place)| (oid.to_owned(), PathBuf::from(place))).collect())
    }

    pub(super) async fn ask(&self, command: &str) -> Result<String, SqlError> {
        self.ask_through(REPLICATION, "default", command).await
    }

    /// Like [`Self::ask`], with additional libpq options. Errors have psql's `verbosity`.
    pub(super) async fn ask_through(
        &self,
        options: &str,
        verbosity: &str,
        command: &str,
    ) -> Result<String, SqlError> {
        let conninfo = self.conninfo_with(options);
        let verbosity = format!("VERBOSITY={verbosity}");
        let args = ["-XAtqw", "-F|", "-v", &verbosity, "-c", command, &conninfo];
        let output = self.user.run(&self.psql, &args, self.limit).await;
        self.answered(options, output)
    }

    fn conninfo_with(&self, options: &str) -> String {
        let seconds = self.limit.as_secs().max(2);
        // If a key occurs more than once, libpq uses the last value.
        let theirs = conninfo::get(&self.conninfo, "options").unwrap_or_default();
        let session = format!("{theirs} {}", session::options(self.limit.max(LEAST)));
        let session = conninfo::quoted(session.trim());
        format!("{} {options} connect_timeout={seconds} options={session}", self.conninfo)
    }

    fn answered(
        &self,
        options: &str,
        output: Result<Output, CommandError>,
    ) -> Result<String, SqlError> {
        let output =
            output.map_err(|source| SqlError::Command { address: self.address.clone(), source })?;
        if !output.success() {
            let reason = output.last_words().to_owned();
            let kind = if options == REPLICATION { "replication" } else { "normal" };
            return Err(SqlError::Unreachable { address: self.address.clone(), kind, reason });
        }
        Ok(output.stdout)
    }

    pub(super) fn strange(&self, answer: &str) -> SqlError {
        SqlError::Strange { address: self.address.clone(), answer: answer.trim().to_owned() }
    }
}
