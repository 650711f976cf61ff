//! Runs SQL on this node as the operating system user of Postgres.
//!
//! The integration tests of pgcm compile this file and `row.rs` by themselves, so both use nothing else of the agent.

use std::{path::Path, time::Duration};

use pgcm_postgres::{
    conninfo,
    local::{Connection, SqlError, parsed},
    lsn::Lsn,
    observer::promotion::WAKE_RECOVERY,
    session::{self, Login, Server},
};
use pgcm_system::user::Identity;
use tokio_postgres::SimpleQueryRow;

use super::row::{Receiver, Row};

/// A connection to this node's Postgres.
pub(crate) struct Local {
    pub(crate) session: Connection,
}

/// What the local server reports about itself, read in one round trip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) in_recovery: bool,
    pub(crate) sync_names: String,
    pub(crate) primary_conninfo: String,
    /// On a primary, the WAL that is flushed to disk. On a standby, the WAL that was received or replayed.
    pub(crate) position: Lsn,
    pub(crate) replayed: Lsn,
    /// The primary's timeline. `None` in recovery.
    pub(crate) timeline: Option<u32>,
    pub(crate) checkpoint_timeline: u32,
    /// Whether the checkpointer is idle. It has then applied the settings of the last reload.
    pub(crate) checkpointer_idle: bool,
    /// Whether the settings were loaded more than a second ago, so that all processes use them.
    pub(crate) settings_settled: bool,
    /// Whether WAL is streaming in. A walreceiver that is still waiting does not count.
    pub(crate) receives: bool,
    /// Whether a standby has stopped to replay WAL, for example because it has fewer connections than its primary.
    pub(crate) is_paused: bool,
    /// The address of the server that WAL is streaming from.
    pub(crate) sender: Option<String>,
    /// Whether it has been streaming from there for more than ten seconds.
    pub(crate) is_steady: bool,
    /// Whether `restore_command` is set.
    pub(crate) asks_archive: bool,
    /// Whether a standby has read all WAL on its disk. `position` is then the end of that WAL.
    pub(crate) exhausted: bool,
    /// The standbys of the primary.
    pub(crate) rows: Vec<Row>,
}

impl State {
    /// Whether this standby is told to follow the server at `address`. It may know a second one, for the case that this
    /// one stops.
    pub(crate) fn follows(&self, address: &str) -> bool {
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

const RECEIVERS: &str = "
select application_name, pid,
       pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_receive_lsn()
                       else pg_current_wal_flush_lsn() end, flush_lsn)::bigint,
       exists (select from pg_replication_slots slot
                where active_pid = pid and (to_jsonb(slot) ->> 'failover')::bool)
  from pg_stat_replication";

const END_SLOT_SYNC: &str =
    "select pg_terminate_backend(pid) from pg_stat_activity where backend_type = 'slotsync worker'";

impl Local {
    /// Connects to the server behind `socket` as `user`. This process must already have that user's rights. `limit`
    /// applies to the connection and to each later query.
    ///
    /// If the database `postgres` does not exist or accepts no connection, the connection is to `template1`.
    pub(crate) async fn connect(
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
        let client = client.map_err(SqlError::Session)?;
        Ok(Self { session: Connection { client, limit, is_here: true } })
    }

    /// Reads the server's state.
    pub(crate) async fn state(&self) -> Result<State, SqlError> {
        let rows = self.session.ask(STATE).await?;
        let (own, standbys) = rows.split_first().ok_or(SqlError::Incomplete("its state"))?;
        let timeline = own.get(5).map(|digits| u32::from_str_radix(digits, 16));
        let primary_conninfo = own.get(2).unwrap_or_default();
        Ok(State {
            in_recovery: own.get(0) == Some("t"),
            sync_names: own.get(1).unwrap_or_default().to_owned(),
            primary_conninfo: primary_conninfo.to_owned(),
            position: parsed(own, 3).unwrap_or_default(),
            replayed: parsed(own, 4).unwrap_or_default(),
            timeline: timeline.transpose().map_err(|_| SqlError::Incomplete("a timeline"))?,
            checkpoint_timeline: parsed(own, 6).unwrap_or(0),
            checkpointer_idle: own.get(7) == Some("t"),
            settings_settled: own.get(7) == Some("t") && own.get(12) == Some("t"),
            receives: own.get(8) == Some("t"),
            is_paused: own.get(11) == Some("t"),
            sender: own.get(13).map(|host| address_of(primary_conninfo, host)),
            is_steady: own.get(14) == Some("t"),
            asks_archive: own.get(10) == Some("t"),
            exhausted: own.get(8) == Some("t") || own.get(9) == Some("t"),
            rows: standbys.iter().map(standby).collect(),
        })
    }

    /// All receivers that are connected now.
    pub(crate) async fn receivers(&self) -> Result<Vec<Receiver>, SqlError> {
        let rows = self.session.ask(RECEIVERS).await?;
        let receiver = |row: &SimpleQueryRow| {
            Some(Receiver {
                name: row.get(0).unwrap_or_default().to_owned(),
                walsender: row.get(1)?.parse().ok()?,
                // It can be negative, because the server's own position is older.
                lacks: row.get(2).map_or(u64::MAX, |bytes| bytes.parse().unwrap_or(0)),
                has_failover_slot: row.get(3) == Some("t"),
            })
        };
        Ok(rows.iter().filter_map(receiver).collect())
    }

    /// Asks the server to leave recovery, but does not wait for that.
    pub(crate) async fn promote(&self) -> Result<(), SqlError> {
        self.session.ask("select pg_promote(wait => false)").await.map(|_| ())
    }

    /// Keeps a promotion from sleeping: see [`WAKE_RECOVERY`].
    pub(crate) async fn wake_recovery(&self) -> Result<(), SqlError> {
        self.session.ask(WAKE_RECOVERY).await.map(|_| ())
    }

    /// Ends the process that synchronises logical slots, if there is one.
    ///
    /// In older releases of 17 and 18 this process can wait for an answer from a dead primary. It then does not
    /// notice a promotion, and the promotion waits for it. A process that starts during the call can be missed, so
    /// one call may not be enough.
    pub(crate) async fn end_slot_sync(&self) -> Result<(), SqlError> {
        self.session.ask(END_SLOT_SYNC).await.map(|_| ())
    }

    pub(crate) async fn in_recovery(&self) -> Result<bool, SqlError> {
        self.is("pg_is_in_recovery()").await
    }

    /// Whether the role of this connection is a superuser.
    pub(crate) async fn is_superuser(&self) -> Result<bool, SqlError> {
        self.is("current_setting('is_superuser')::bool").await
    }

    /// Whether the database `postgres` exists.
    pub(crate) async fn has_database(&self) -> Result<bool, SqlError> {
        self.is("exists (select from pg_database where datname = 'postgres')").await
    }

    pub(super) async fn is(&self, expression: &'static str) -> Result<bool, SqlError> {
        let rows = self.session.ask(&format!("select {expression}")).await?;
        rows.first().map(|row| row.get(0) == Some("t")).ok_or(SqlError::Incomplete(expression))
    }

    /// Those of `minimums` that are higher than the server's own settings, which come second.
    pub(crate) async fn lacking(
        &self,
        minimums: &[(&'static str, u32)],
    ) -> Result<Vec<(&'static str, u32, u32)>, SqlError> {
        let settings: Vec<_> =
            minimums.iter().map(|(name, _)| format!("current_setting('{name}')")).collect();
        let rows = self.session.ask(&format!("select {}", settings.join(", "))).await?;
        let row = rows.first().ok_or(SqlError::Incomplete("its settings"))?;
        let own = |column| parsed(row, column).unwrap_or(0);
        let pairs = minimums.iter().enumerate();
        let pairs = pairs.map(|(column, (name, needed))| (*name, own(column), *needed));
        Ok(pairs.filter(|(_, own, needed)| own < needed).collect())
    }

    /// Runs a checkpoint. The time depends on the number of dirty buffers.
    pub(crate) async fn checkpoint(&self) -> Result<(), SqlError> {
        self.session.ask("checkpoint").await.map(|_| ())
    }
}

fn standby(row: &SimpleQueryRow) -> Row {
    Row {
        name: row.get(0).unwrap_or_default().to_owned(),
        address: parsed(row, 5),
        streaming: row.get(1) == Some("streaming"),
        is_sync: matches!(row.get(2), Some("sync" | "quorum")),
        flushed: parsed(row, 3).unwrap_or_default(),
        connected: Duration::from_secs(parsed(row, 4).unwrap_or(0)),
        replays_late: Duration::from_secs(parsed(row, 6).unwrap_or(0)),
    }
}

/// The address of the server that Postgres shows as `host`. It shows an address only if there is no name.
pub(crate) fn address_of(text: &str, host: &str) -> String {
    let found = conninfo::servers(text).into_iter().find(|(known, _)| known == host);
    found.map_or_else(|| host.to_owned(), |(_, address)| address)
}
