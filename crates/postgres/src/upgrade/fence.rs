//! The fence: `CONNECTION LIMIT 0`. It survives a crash and a failover, and stops neither superusers nor replication.

use crate::upgrade::{Answer, NAME, SWITCH, Sql, array, identifier, survey};

/// The key of the advisory lock that the keeper of the fence holds.
const KEEPER: &str = "1885823853, 1";

/// Makes this the only session that changes the fence. A late statement of an earlier one could open it again.
pub async fn take_charge(sql: &Sql) -> Answer<()> {
    sql.run(&format!(
        "SELECT pg_terminate_backend(pid) FROM pg_locks
          WHERE locktype = 'advisory' AND (classid::int8, objid::int8) = ({KEEPER}) AND pid <> pg_backend_pid();
         SELECT pg_advisory_lock({KEEPER})"
    ))
    .await
}

/// Those of the `databases` that are fenced.
pub async fn closed(sql: &Sql, databases: &[&str]) -> Answer<Vec<String>> {
    having(sql, databases, "datconnlimit = 0").await
}

/// Whether an upgrade keeps clients from all databases but those of tools.
pub async fn is_whole(sql: &Sql) -> Answer<bool> {
    let is_empty = !survey::has_data(sql).await?;
    sql.finds(&format!(
        "SELECT FROM pg_database WHERE datallowconn AND to_regrole('{NAME}') IS NOT NULL
         HAVING bool_or(datconnlimit = 0)
            AND bool_and(datconnlimit = 0 OR CASE datname WHEN current_database() THEN {is_empty}
                                                          ELSE datname IN ('postgres', 'template1') END)"
    ))
    .await
}

async fn having(sql: &Sql, databases: &[&str], condition: &str) -> Answer<Vec<String>> {
    let names = array(databases.iter().copied());
    sql.column(&format!(
        "SELECT datname FROM pg_database WHERE datname = ANY({names}) AND {condition}"
    ))
    .await
}

fn limit(database: &str, connections: i32) -> String {
    format!("ALTER DATABASE {} CONNECTION LIMIT {connections};", identifier(database))
}

/// Admits no more clients. Returns whether that is new.
pub async fn close(sql: &Sql, databases: &[&str]) -> Answer<bool> {
    let open = having(sql, databases, "datconnlimit NOT IN (0, -2)").await?;
    if !open.is_empty() {
        sql.run(&open.iter().map(|name| limit(name, 0)).collect::<String>()).await?;
    }
    Ok(!open.is_empty())
}

/// Gives each fenced database its own limit back. Returns whether there was one.
pub async fn open(sql: &Sql, databases: &[(&str, i32)]) -> Answer<bool> {
    let wanted = || databases.iter().filter(|(_, connections)| *connections != 0);
    let closed = closed(sql, &Vec::from_iter(wanted().map(|(name, _)| *name))).await?;
    if closed.is_empty() {
        return Ok(false);
    }
    let limits: String = wanted()
        .filter(|(name, _)| closed.iter().any(|it| it == name))
        .map(|(name, connections)| limit(name, *connections))
        .collect();
    sql.run(&format!("{}; {limits}", ending_switches())).await.map(|()| true)
}

/// A switch that was frozen or cut off must not set sequences later, when its values are too old.
pub async fn end_switches(sql: &Sql) -> Answer<()> {
    sql.until_none(&ending_switches()).await
}

fn ending_switches() -> String {
    format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = '{SWITCH}'"
    )
}

/// Ends the sessions that came before the fence, and waits until they are gone. Those of superusers stay, unless
/// `superusers_too`.
pub async fn evict(sql: &Sql, databases: &[&str], superusers_too: bool) -> Answer<()> {
    // A session that logs in may have passed the limit before `pg_stat_activity` lists it. Until then it has this lock.
    let entering =
        "SELECT pid FROM pg_locks WHERE locktype = 'object' AND classid = 'pg_database'::regclass
                       AND mode = 'RowExclusiveLock' AND pid <> pg_backend_pid()";
    let pids = sql.column(entering).await?;
    if !pids.is_empty() {
        sql.until_none(&format!("{entering} AND pid IN ({})", pids.join(", "))).await?;
    }
    let stays = if superusers_too { "application_name ~ '^(pgcm|Patroni)'" } else { "true" };
    sql.until_none(&format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
          WHERE datname = ANY({}) AND backend_type = 'client backend'
            AND NOT (usesysid IN (SELECT oid FROM pg_roles WHERE rolsuper) AND {stays})",
        array(databases.iter().copied())
    ))
    .await
}

/// The names of two-phase transactions. They could commit without a session.
pub async fn prepared_transactions(sql: &Sql) -> Answer<Vec<String>> {
    sql.column("SELECT gid FROM pg_prepared_xacts").await
}
