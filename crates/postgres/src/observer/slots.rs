//! Replication slots. If a slot does not exist on the new primary, its receiver misses changes.

use serde::Deserialize;

use crate::{
    lsn::Lsn,
    observer::{Postgres, PostgresError},
};

/// A slot that a receiver may still use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Slot {
    pub name: String,
    pub is_physical: bool,
    /// Whether a process is using it now.
    pub active: bool,
    /// The `application_name` of its receiver. Empty if none is connected.
    pub receiver: String,
    /// Whether standbys may copy it. `None` before Postgres 17, where this is not possible.
    pub failover: Option<bool>,
    /// Whether Postgres has copied it from the primary.
    pub synced: bool,
    /// A logical receiver gets only changes after this position.
    pub confirmed: Lsn,
}

/// Older servers lack some columns. Through JSON they become null instead of an error. A logical slot without a position
/// is still being made.
const SLOTS: &str = "
    SELECT slot_name::text AS name, slot_type = 'physical' AS is_physical, active,
           COALESCE((SELECT application_name FROM pg_stat_replication WHERE pid = active_pid), '') AS receiver,
           (to_jsonb(s) ->> 'failover')::bool AS failover,
           COALESCE((to_jsonb(s) ->> 'synced')::bool, false) AS synced,
           COALESCE(pg_wal_lsn_diff(confirmed_flush_lsn, '0/0'), 0)::bigint AS confirmed
      FROM pg_replication_slots s
     WHERE NOT temporary AND wal_status IS DISTINCT FROM 'lost' AND to_jsonb(s) ->> 'invalidation_reason' IS NULL
       AND (slot_type = 'physical' OR confirmed_flush_lsn IS NOT NULL OR NOT pg_is_in_recovery())
     ORDER BY slot_name";

impl Postgres {
    /// All slots except temporary and invalidated ones.
    pub async fn slots(&self) -> Result<Vec<Slot>, PostgresError> {
        self.all("list its replication slots", SLOTS, &[]).await
    }
}
