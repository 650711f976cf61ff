//! What a server may soon run out of, except for disk space.

use serde::Deserialize;

use crate::observer::{Postgres, PostgresError};

/// `wal_status` says `extended` while all WAL is still kept.
const SUPPLIES: &str = "
    SELECT (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend') AS used,
           current_setting('max_connections')::bigint
               - current_setting('superuser_reserved_connections')::bigint
               - COALESCE(current_setting('reserved_connections', true)::bigint, 0) AS connections,
           (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsender') AS walsenders,
           current_setting('max_wal_senders')::bigint AS max_walsenders,
           ARRAY(SELECT slot_name::text FROM pg_replication_slots
                  WHERE wal_status = 'unreserved' ORDER BY slot_name) AS short_slots,
           ARRAY(SELECT slot_name::text FROM pg_replication_slots
                  WHERE wal_status = 'lost' ORDER BY slot_name) AS lost_slots";

/// Connections, and WAL for standbys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Supplies {
    /// Connections in use.
    pub used: i64,
    /// Connections that ordinary users can have.
    pub connections: i64,
    /// Connections for replication in use.
    pub walsenders: i64,
    /// How many of these there can be.
    pub max_walsenders: i64,
    /// Replication slots whose WAL is removed at the next checkpoint.
    pub short_slots: Vec<String>,
    /// Replication slots whose WAL is removed already.
    pub lost_slots: Vec<String>,
}

impl Postgres {
    /// How many connections and which slots are about to run out.
    pub async fn supplies(&self) -> Result<Supplies, PostgresError> {
        self.one("report what it may run out of", SUPPLIES).await
    }
}
