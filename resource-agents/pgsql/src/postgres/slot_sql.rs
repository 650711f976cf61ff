//! Creates, advances, drops and reads replication slots: on this node through SQL, on the primary through a standby's
//! connections.

use pgcm_postgres::{
    local::{SqlError, parsed},
    lsn::Lsn,
    remote::{REPLICATION, Remote},
    upgrade::literal,
};
use tokio_postgres::SimpleQueryRow;

use crate::postgres::{
    local::Local,
    slot::{Slot, Step},
};

/// The slots of the local server, and the facts that are needed to change them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Slots {
    /// The system identifier. Positions of another system are meaningless here.
    pub(crate) system: String,
    /// The timeline that is being received. `None` if nothing is.
    pub(crate) received_timeline: Option<u32>,
    /// Whether `wal_level` allows logical decoding. Postgres 19 raises the level by itself while a logical slot exists.
    pub(crate) wal_level_logical: bool,
    /// Where the last checkpoint starts.
    pub(crate) redo: Lsn,
    pub(crate) slots: Vec<Slot>,
}

// Older servers lack some columns. Through JSON they become null instead of an error.
const SLOTS: &str = "
select (select system_identifier from pg_control_system()),
       (select received_tli from pg_stat_wal_receiver where status = 'streaming'),
       coalesce(current_setting('effective_wal_level', true), current_setting('wal_level')) = 'logical',
       (select redo_lsn from pg_control_checkpoint());
select slot_name, slot_type = 'physical', active, temporary,
       (wal_status = 'lost' and restart_lsn is null)
           or to_jsonb(s) ->> 'invalidation_reason' is not null,
       restart_lsn,
       xmin is not null or catalog_xmin is not null,
       to_jsonb(s) ->> 'failover' = 'true', to_jsonb(s) ->> 'synced' = 'true'
  from pg_replication_slots s";

/// SQLSTATE `duplicate_object`.
const EXISTS: &str = "42710";
/// SQLSTATE `configuration_limit_exceeded`, and `object_not_in_prerequisite_state` for a limit of 0.
const LIMIT: [&str; 2] = ["53400", "55000"];

impl Local {
    /// Reads all slots.
    pub(crate) async fn slots(&self) -> Result<Slots, SqlError> {
        let rows = self.session.ask(SLOTS).await?;
        let (own, slots) = rows.split_first().ok_or(SqlError::Incomplete("its slots"))?;
        Ok(Slots {
            system: own.get(0).unwrap_or_default().to_owned(),
            received_timeline: parsed(own, 1),
            wal_level_logical: own.get(2) == Some("t"),
            redo: parsed(own, 3).unwrap_or_default(),
            slots: slots.iter().map(slot).collect(),
        })
    }

    /// How much WAL the slots may keep, with the unit.
    pub(crate) async fn wal_limit(&self) -> Result<String, SqlError> {
        let rows = self.session.ask("show max_slot_wal_keep_size").await?;
        let limit = rows.iter().find_map(|row| row.get(0).map(str::to_owned));
        limit.ok_or(SqlError::Incomplete("its limit for slots"))
    }

    /// Whether a configuration file other than `pgcm.conf` limits the WAL of slots, or says that there is no limit.
    pub(crate) async fn has_own_wal_limit(&self) -> Result<bool, SqlError> {
        let found = "exists (select from pg_file_settings where lower(name) = 'max_slot_wal_keep_size' \
                     and sourcefile not like '%/pgcm.conf')";
        self.is(found).await
    }

    /// Carries out one change. If the server rejects it, nothing is changed.
    pub(crate) async fn change_slot(&self, step: &Step) -> Result<(), SqlError> {
        let sql = match step {
            Step::Create { slot, reserve } => {
                format!("select pg_create_physical_replication_slot({}, {reserve})", literal(slot))
            }
            Step::Advance { slot, to } => {
                format!("select pg_replication_slot_advance({}, '{to}')", literal(slot))
            }
            Step::Drop { slot, .. } => return self.drop_slot(slot).await,
        };
        self.session.ask(&sql).await.map(|_| ())
    }

    /// Drops a slot that is not in use.
    pub(crate) async fn drop_slot(&self, slot: &str) -> Result<(), SqlError> {
        self.session
            .ask(&format!("select pg_drop_replication_slot({})", literal(slot)))
            .await
            .map(|_| ())
    }
}

/// Whether [`ensure_slot`] failed because of `max_replication_slots`.
pub(crate) fn is_slot_limit(error: &SqlError) -> bool {
    matches!(error, SqlError::Unreachable { reason, .. } if LIMIT.iter().any(|state| reason.contains(state)))
}

/// Creates a physical slot there, if no slot of that name exists.
pub(crate) async fn ensure_slot(remote: &Remote, slot: &str) -> Result<(), SqlError> {
    let command = format!("CREATE_REPLICATION_SLOT \"{slot}\" PHYSICAL");
    match remote.ask_through(REPLICATION, "sqlstate", &command).await {
        Err(SqlError::Unreachable { reason, .. }) if reason.contains(EXISTS) => Ok(()),
        answer => answer.map(|_| ()),
    }
}

/// Whether a slot there keeps no WAL, or has lost the WAL that it needs. `None` if the slot does not exist.
///
/// Needs a normal connection to the database `postgres`.
pub(crate) async fn lacks_wal(remote: &Remote, slot: &str) -> Result<Option<bool>, SqlError> {
    let sql = format!(
        "select wal_status is null or wal_status = 'lost' from pg_replication_slots \
         where slot_name = {}",
        literal(slot)
    );
    let answer = remote.query(&sql).await?;
    match answer.trim() {
        "" => Ok(None),
        "t" => Ok(Some(true)),
        "f" => Ok(Some(false)),
        _ => Err(remote.strange(&answer)),
    }
}

/// The names of the logical slots there that standbys may copy.
///
/// Needs Postgres 17 or later, and a normal connection to the database `postgres`.
pub(crate) async fn failover_slots(remote: &Remote) -> Result<Vec<String>, SqlError> {
    let sql = "select slot_name from pg_replication_slots \
               where failover and not temporary and invalidation_reason is null";
    let answer = remote.query(sql).await?;
    Ok(answer.lines().map(str::to_owned).collect())
}

fn slot(row: &SimpleQueryRow) -> Slot {
    let is = |column: usize| row.get(column) == Some("t");
    Slot {
        name: row.get(0).unwrap_or_default().to_owned(),
        physical: is(1),
        active: is(2),
        temporary: is(3),
        lost: is(4),
        restart: parsed(row, 5),
        keeps_rows: is(6),
        failover: is(7),
        synced: is(8),
    }
}
