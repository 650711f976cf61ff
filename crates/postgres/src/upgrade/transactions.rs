//! The transaction IDs of a server, and the transactions that have one.

use crate::upgrade::{Answer, Sql};

/// The most IDs that one call of [`advance`] uses.
const AT_ONCE: u64 = 30_000;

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

/// Uses up IDs until [`next`] is at least `goal`, but only as many as take about a third of a second. Returns whether it
/// has reached the goal.
///
/// A subscriber uses fewer IDs than its publisher, because it gets neither rollbacks nor savepoints. Applications that
/// order events by their ID would skip those after a switch.
pub async fn advance(sql: &Sql, goal: u64) -> Answer<bool> {
    let now = next(sql).await?;
    let count = goal.saturating_sub(now).min(AT_ONCE);
    if count > 0 {
        // A commit without a change does not wait for the disk.
        sql.run(&format!("DO 'BEGIN FOR i IN 1..{count} LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END'")).await?;
    }
    Ok(now + count >= goal)
}
