//! The transaction IDs of a server, and the transactions that have one.

use crate::upgrade::{Answer, Sql};

/// The ID after that of the newest transaction that has ended. Asking uses none.
pub async fn next(sql: &Sql) -> Answer<u64> {
    sql.value("SELECT pg_snapshot_xmax(pg_current_snapshot())").await
}

/// Uses one ID, which is higher than those of all open transactions.
pub async fn mark(sql: &Sql) -> Answer<u64> {
    sql.value("SELECT pg_current_xact_id()").await
}

/// Describes the transactions that have written before `mark` was taken, and are still open. Empty if all have ended.
pub async fn open_before(sql: &Sql, mark: u64) -> Answer<Vec<String>> {
    sql.column(&format!(
        "SELECT coalesce('the prepared transaction ' || gid, 'PID ' || pid || coalesce(' of ' || usename, ''), 'transaction ' || id)
           FROM pg_snapshot_xip(pg_current_snapshot()) AS id
           LEFT JOIN pg_prepared_xacts ON transaction = id::xid LEFT JOIN pg_stat_activity ON backend_xid = id::xid
          WHERE id < '{mark}'"
    ))
    .await
}
