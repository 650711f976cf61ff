//! The logical slots of an upgrade: one for each database.

use crate::{
    lsn::Lsn,
    upgrade::{Answer, Sql, spare},
};

/// It differs from the prefix of the resource agent, which drops slots that it does not know.
pub const PREFIX: &str = "upgrade_pgcm_";

/// All slots of upgrades. Copies that Postgres keeps on a standby come and go with their originals.
const ALL: &str = "pg_replication_slots s WHERE starts_with(slot_name, 'upgrade_pgcm_')
                      AND NOT (pg_is_in_recovery() AND coalesce(to_jsonb(s) ->> 'synced', '') = 'true')";
/// Leaves out those of [`spare`](crate::upgrade::spare).
pub(super) const OF_DATABASE: &str = "slot_name ~ '^upgrade_pgcm_[0-9_]+$'";
pub(super) const IS_LOST: &str =
    "(wal_status = 'lost' OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL)";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    pub name: String,
    /// Postgres has given it up, usually because it kept too much WAL.
    pub is_lost: bool,
    pub has_subscriber: bool,
    /// WAL that its subscriber has not confirmed.
    pub lag_bytes: u64,
    pub retained_bytes: u64,
    /// Its subscriber needs no commit before this position.
    pub confirmed: Lsn,
}

/// Those of a primary.
pub async fn list(sql: &Sql) -> Answer<Vec<Slot>> {
    let all = format!(
        "SELECT slot_name, {IS_LOST}, active, coalesce(confirmed_flush_lsn, '0/0'),
                greatest(pg_current_wal_lsn() - confirmed_flush_lsn, 0), greatest(pg_current_wal_lsn() - restart_lsn, 0)
           FROM {ALL} AND {OF_DATABASE}"
    );
    let read = |[name, lost, active, confirmed, lag, retained]: [String; 6]| {
        let (lag_bytes, retained_bytes) = (sql.parse(&lag)?, sql.parse(&retained)?);
        Ok(Slot {
            name,
            is_lost: lost == "t",
            has_subscriber: active == "t",
            lag_bytes,
            retained_bytes,
            confirmed: sql.parse(&confirmed)?,
        })
    };
    sql.rows(&all).await?.into_iter().map(read).collect()
}

/// How many are complete, and have no subscriber.
pub async fn count_idle(sql: &Sql) -> Answer<usize> {
    sql.value(&format!(
        "SELECT count(confirmed_flush_lsn) FROM {ALL} AND {OF_DATABASE} AND wal_status <> 'lost' AND NOT active"
    ))
    .await
}

/// Whether the server has a logical slot that belongs to no upgrade.
pub async fn others_have_logical(sql: &Sql) -> Answer<bool> {
    sql.finds(&format!(
        "SELECT FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT starts_with(slot_name, '{PREFIX}')"
    ))
    .await
}

/// Creates a slot in the database of `sql`, in place of one that exists. This waits for all transactions that write.
///
/// Standbys that are set up for it may copy the slot, unless the upgrade `keeps_spares` and they can have one. With a copy,
/// the subscriber would go on before anybody has looked whether the failover has lost commits.
pub async fn create(sql: &Sql, name: &str, keeps_spares: bool) -> Answer<()> {
    drop_some(sql, &format!("slot_name = '{name}'")).await?;
    let is_copied = sql.version >= 17 && !(keeps_spares && spare::is_possible(sql).await?);
    let failover = if is_copied { ", false, false, true" } else { "" };
    sql.run(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput'{failover})"))
        .await
}

/// Lets the slot in the database of `sql` forget the commits before `position`, or all. A slot in use stays.
pub async fn advance(sql: &Sql, position: Option<Lsn>) -> Answer<()> {
    let to = position.map_or("pg_current_wal_flush_lsn()".to_owned(), |it| format!("'{it}'"));
    advance_some(sql, &format!("{OF_DATABASE} AND database = current_database()"), &to).await
}

/// Advances the idle slots with this `condition` to the result of the expression `to`.
pub(super) async fn advance_some(sql: &Sql, condition: &str, to: &str) -> Answer<()> {
    sql.run(&format!(
        "SELECT pg_replication_slot_advance(slot_name, {to}) FROM {ALL} AND {condition}
            AND NOT active AND confirmed_flush_lsn < {to}"
    ))
    .await
}

pub async fn drop_all(sql: &Sql) -> Answer<()> {
    drop_some(sql, "true").await
}

/// A standby that follows another server has no use for the slots that it had as the primary.
pub async fn drop_outdated(sql: &Sql) -> Answer<()> {
    let follows = "EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')";
    drop_some(sql, &format!("{OF_DATABASE} AND {follows}")).await
}

pub(super) async fn drop_some(sql: &Sql, condition: &str) -> Answer<()> {
    let some = format!("{ALL} AND {condition}");
    sql.until_none(&format!("SELECT pg_terminate_backend(active_pid) FROM {some} AND active"))
        .await?;
    sql.run(&format!("SELECT pg_drop_replication_slot(slot_name) FROM {some}")).await
}
