//! Who receives WAL from this server.

use pgcm_postgres::local::SqlError;
use tokio_postgres::SimpleQueryRow;

use crate::postgres::local::Local;

/// A standby, a logical consumer or an archive that is connected now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Receiver {
    /// The `application_name`. A standby has the name of its node.
    pub(crate) name: String,
    /// The process that sends to it.
    pub(crate) walsender: u32,
    /// How many bytes of WAL it has not confirmed. The maximum if it never confirmed any.
    pub(crate) lacks: u64,
    /// Whether it has a logical slot that standbys copy. It then gets from the new primary what it lacks.
    pub(crate) has_failover_slot: bool,
}

const RECEIVERS: &str = "
select application_name, pid,
       pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_receive_lsn()
                       else pg_current_wal_flush_lsn() end, flush_lsn)::bigint,
       exists (select from pg_replication_slots slot
                where active_pid = pid and (to_jsonb(slot) ->> 'failover')::bool)
  from pg_stat_replication";

impl Local {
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
}
