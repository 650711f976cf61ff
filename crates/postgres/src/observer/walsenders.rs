//! Processes that a shutdown of the primary must wait for, and the data directory.

use std::path::PathBuf;

use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::{
    lsn::Lsn,
    observer::{Parameter, Postgres, PostgresError, sessions::Outcome},
    terminated::Terminated,
};

/// A process that sends WAL to a standby or to another receiver.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Walsender {
    pub application: String,
    pub pid: i32,
    /// Whether it decodes WAL for a logical slot.
    pub is_logical: bool,
    /// Whether it sends a base backup.
    pub is_backup: bool,
    /// Bytes of WAL that the receiver has not confirmed.
    pub behind_bytes: u64,
}

/// Receivers of WAL that are not nodes of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Receivers {
    /// Those that were disconnected. Their age is that of their connection.
    pub ended: Vec<Terminated>,
    /// Whether others are still connected, because they were not sent everything.
    pub are_behind: bool,
    /// Whether a logical slot has no receiver now. It may connect at any moment.
    pub are_away: bool,
}

/// Only a logical receiver has a database. Any other session in state `startup` tests whether it can log in. The last
/// row stands for those that are not connected now.
const END: &str = "
    SELECT pid, COALESCE(r.usename, '') AS user, COALESCE(datname, 'replication') AS database,
           r.application_name AS application, COALESCE(r.state, '') AS state,
           GREATEST(0, extract(epoch FROM clock_timestamp() - r.backend_start) * 1000)::bigint AS age_ms,
           CASE WHEN COALESCE(pg_wal_lsn_diff(sent_lsn, '0/0') >= $2::bigint, true)
                THEN pg_terminate_backend(pid) ELSE false END AS is_ended
      FROM pg_stat_replication r JOIN pg_stat_activity USING (pid)
     WHERE r.state <> 'backup' AND r.application_name <> 'pg_basebackup' AND NOT pg_is_in_recovery()
       AND (datid IS NOT NULL OR (r.state <> 'startup' AND r.application_name <> ALL($1::text[])))
     UNION ALL
    (SELECT 0, '', '', '', '', 0, NULL FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT active LIMIT 1)";

/// If a logical receiver has not confirmed anything yet, use the position of its slot. WAL that was sent may still be
/// in a buffer.
const WALSENDERS: &str = "
    SELECT r.application_name AS application, r.pid, COALESCE(s.slot_type = 'logical', false) AS is_logical,
           COALESCE(r.state, '') = 'backup' AS is_backup,
           GREATEST(0, COALESCE(pg_wal_lsn_diff(
               CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_lsn() END,
               COALESCE(r.flush_lsn, s.confirmed_flush_lsn, r.write_lsn, r.sent_lsn)), 0))::bigint AS behind_bytes
      FROM pg_stat_replication r LEFT JOIN pg_replication_slots s ON s.active_pid = r.pid
     ORDER BY r.application_name, r.pid";

const DATA_DIRECTORY: &str = "SELECT current_setting('data_directory') AS data_directory";

impl Postgres {
    /// All processes that are sending WAL now.
    pub async fn walsenders(&self) -> Result<Vec<Walsender>, PostgresError> {
        self.all("list its walsenders", WALSENDERS, &[]).await
    }

    pub(super) async fn end_walsenders(
        &self,
        members: &[String],
        end: Lsn,
    ) -> Result<Receivers, PostgresError> {
        const WHAT: &str = "disconnect receivers of WAL";
        let end = i64::try_from(end.0).unwrap_or(i64::MAX);
        let parameters: [Parameter<'_>; 2] = [(&members, Type::TEXT_ARRAY), (&end, Type::INT8)];
        let mut found = Receivers::default();
        for Outcome { session, is_ended } in self.all(WHAT, END, &parameters).await? {
            match is_ended {
                Some(true) => found.ended.push(session),
                Some(false) => found.are_behind = true,
                None => found.are_away = true,
            }
        }
        Ok(found)
    }

    /// `None` if the server is on another machine.
    pub async fn data_directory(&self) -> Result<Option<PathBuf>, PostgresError> {
        if !self.is_here() {
            return Ok(None);
        }
        self.one("name its data directory", DATA_DIRECTORY).await
    }
}
