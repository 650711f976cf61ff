//! Logical replication of one database: its guard, its publication, its subscription, and the marker.

use std::time::Duration;

use crate::{
    lsn::Lsn,
    upgrade::{Answer, NAME, Sql, literal},
};

/// The subscription of this database.
const OWN: &str = "pg_subscription WHERE subname = 'pgcm_upgrade'
                      AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// Refuses DDL from now on, and creates the marker.
pub async fn guard(sql: &Sql) -> Answer<()> {
    if sql.finds(&format!("SELECT FROM pg_namespace WHERE nspname = '{NAME}'")).await? {
        return Ok(());
    }
    sql.run(include_str!("guard.sql")).await
}

/// Do this before the slot is created. Otherwise the first changes find no publication, and replication stops.
pub async fn publish(sql: &Sql) -> Answer<()> {
    if sql.finds(&format!("SELECT FROM pg_publication WHERE pubname = '{NAME}'")).await? {
        return Ok(());
    }
    sql.run(&format!("CREATE PUBLICATION {NAME} FOR ALL TABLES")).await
}

/// Creates a subscription that is not enabled, or gives the present one this `conninfo`. The publisher must answer.
pub async fn subscribe(sql: &Sql, conninfo: &str, slot: &str) -> Answer<()> {
    // The statement has a password.
    sql.run("SET log_statement = none; SET log_min_duration_statement = -1; SET log_min_error_statement = panic")
        .await?;
    let conninfo = literal(conninfo);
    if sql.finds(&format!("SELECT FROM {OWN}")).await? {
        return sql.run(&format!("ALTER SUBSCRIPTION {NAME} CONNECTION {conninfo}")).await;
    }
    // From Postgres 16 on, changes are applied as the owner of their table. That fails if policies bind the owner.
    let is_forced = sql.finds("SELECT FROM pg_class WHERE relforcerowsecurity LIMIT 1").await?;
    let owner = if is_forced && sql.version >= 16 { ", run_as_owner = true" } else { "" };
    sql.run(&format!(
        "CREATE SUBSCRIPTION {NAME} CONNECTION {conninfo} PUBLICATION {NAME}
           WITH (slot_name = '{slot}', create_slot = false, copy_data = false, enabled = false{owner})"
    ))
    .await
}

/// The subscription of one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    pub database: String,
    pub is_enabled: bool,
    pub has_worker: bool,
}

/// Those of all databases.
pub async fn subscriptions(sql: &Sql) -> Answer<Vec<Subscription>> {
    let all = format!(
        "SELECT datname, subenabled, EXISTS (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND pid IS NOT NULL)
           FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid WHERE subname = '{NAME}'"
    );
    let read = |[database, enabled, worker]: [String; 3]| Subscription {
        database,
        is_enabled: enabled == "t",
        has_worker: worker == "t",
    };
    Ok(sql.rows(&all).await?.into_iter().map(read).collect())
}

/// Applies the commits from `start` on, or from where it has stopped if that is later.
///
/// The origin says where. Advancing the slot would not do, because a crash can undo that.
pub async fn enable(sql: &Sql, start: Lsn) -> Answer<()> {
    sql.run(&format!(
        "SELECT pg_replication_origin_advance('pg_' || oid, '{start}') FROM {OWN} AND NOT subenabled
            AND coalesce(pg_replication_origin_progress('pg_' || oid, false), '0/0') < '{start}';
         ALTER SUBSCRIPTION {NAME} ENABLE"
    ))
    .await
}

/// Returns when synchronous standbys know it too.
pub async fn disable(sql: &Sql) -> Answer<()> {
    sql.run(&format!("SET LOCAL synchronous_commit = on; ALTER SUBSCRIPTION {NAME} DISABLE")).await
}

/// Tables whose changes the subscription would ignore.
pub async fn unsubscribed(sql: &Sql) -> Answer<Vec<String>> {
    sql.column(&format!(
        "SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384
            AND relnamespace <> 'information_schema'::regnamespace
            AND oid NOT IN (SELECT srrelid FROM pg_subscription_rel WHERE srsubstate = 'r'
                               AND srsubid = (SELECT oid FROM {OWN}))"
    ))
    .await
}

/// Removes all of the above. It needs no other cluster.
pub async fn remove(sql: &Sql) -> Answer<()> {
    if sql.finds(&format!("SELECT FROM {OWN}")).await? {
        sql.run(&format!("ALTER SUBSCRIPTION {NAME} DISABLE")).await?;
        sql.run(&format!("ALTER SUBSCRIPTION {NAME} SET (slot_name = NONE)")).await?;
        sql.run(&format!("DROP SUBSCRIPTION {NAME}")).await?;
    }
    // Two transactions, so that a dump that has locked the marker does not keep the guard.
    sql.run(&format!(
        "DROP PUBLICATION IF EXISTS {NAME}; DROP FUNCTION IF EXISTS {NAME}.guard CASCADE"
    ))
    .await?;
    sql.run(&format!("DROP TABLE IF EXISTS {NAME}.marker; DROP SCHEMA IF EXISTS {NAME}")).await
}

/// Returns when `target` has applied all that `source` has committed. The caller sets the limit.
///
/// Commits arrive in their order, so one more commit shows that. The position of the slot would lag by 0.2 s or more.
pub async fn drain(source: &Sql, target: &Sql) -> Answer<()> {
    let mark = format!("UPDATE {NAME}.marker SET token = gen_random_uuid() RETURNING token");
    let token = literal(&source.value::<String>(&mark).await?);
    let mut pause = Duration::from_millis(1);
    while !target.finds(&format!("SELECT FROM {NAME}.marker WHERE token = {token}")).await? {
        tokio::time::sleep(pause).await;
        pause = (pause * 9 / 8).min(Duration::from_millis(100));
    }
    Ok(())
}

/// Makes all earlier commits of the server durable, also on synchronous standbys. Returns a position after them.
pub async fn seal(sql: &Sql) -> Answer<Lsn> {
    sql.value(&format!(
        "SET LOCAL synchronous_commit = on; SELECT pg_logical_emit_message(true, '{NAME}', '')"
    ))
    .await
}
