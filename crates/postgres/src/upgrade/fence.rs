//! The fence: `CONNECTION LIMIT 0` for clients, and read-only transactions as the default for the superusers whom that
//! limit does not stop. It survives a crash and a failover, and replication passes it.

use crate::upgrade::{Answer, NAME, SWITCH, Sql, array, identifier, literal, survey};

/// The key of the advisory lock that the keeper of the fence holds.
const KEEPER: &str = "1885823853, 1";

pub(super) const READ_ONLY: &str = "default_transaction_read_only";
/// While the fence is closed, this setting of all roles has their earlier value of [`READ_ONLY`], or [`UNSET`].
pub(super) const BEFORE: &str = "pgcm.read_only_before";
const UNSET: &str = "unset";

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
    Ok(present(sql, databases).await?.closed)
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

/// What a server has of the fence.
#[derive(Default)]
struct Present {
    /// Databases that admit clients.
    open: Vec<String>,
    closed: Vec<String>,
    /// The values that all roles have for [`READ_ONLY`] and [`BEFORE`].
    read_only: Option<String>,
    before: Option<String>,
}

/// It takes one query, because clients may be waiting.
async fn present(sql: &Sql, databases: &[&str]) -> Answer<Present> {
    let query = format!(
        "SELECT (datconnlimit = 0)::text, datname::text FROM pg_database WHERE datname = ANY({}) AND datconnlimit <> -2
         UNION ALL SELECT option_name, option_value FROM pg_db_role_setting, pg_options_to_table(setconfig)
                    WHERE (setdatabase, setrole) = (0, 0)",
        array(databases.iter().copied())
    );
    let mut found = Present::default();
    for [key, value] in sql.rows(&query).await? {
        match key.as_str() {
            "false" => found.open.push(value),
            "true" => found.closed.push(value),
            READ_ONLY => found.read_only = Some(value),
            BEFORE => found.before = Some(value),
            _ => {}
        }
    }
    Ok(found)
}

fn limit(database: &str, connections: i32) -> String {
    format!("ALTER DATABASE {} CONNECTION LIMIT {connections};", identifier(database))
}

/// An empty `value` removes the setting.
fn for_all_roles(setting: &str, value: &str) -> String {
    match value {
        "" => format!("ALTER ROLE ALL RESET {setting};"),
        _ => format!("ALTER ROLE ALL SET {setting} = {};", literal(value)),
    }
}

/// Admits no more clients, and if it `stops_superusers`, makes their new sessions read-only. Returns whether that is new.
pub async fn close(sql: &Sql, databases: &[&str], stops_superusers: bool) -> Answer<bool> {
    let Present { open, read_only, before, .. } = present(sql, databases).await?;
    let mut changes: String = open.iter().map(|name| limit(name, 0)).collect();
    if stops_superusers && (before.is_none() || read_only.as_deref() != Some("on")) {
        let before = before.or(read_only).unwrap_or_else(|| UNSET.to_owned());
        changes += &(for_all_roles(BEFORE, &before) + &for_all_roles(READ_ONLY, "on"));
    }
    if changes.is_empty() {
        return Ok(false);
    }
    sql.run(&changes).await.map(|()| true)
}

/// Gives each fenced database its own limit back, and lets all roles write as before. Returns whether there was a fence.
pub async fn open(sql: &Sql, databases: &[(&str, i32)]) -> Answer<bool> {
    let wanted = || databases.iter().filter(|(_, connections)| *connections != 0);
    let names = Vec::from_iter(wanted().map(|(name, _)| *name));
    let Present { closed, before, .. } = present(sql, &names).await?;
    let mut changes: String = wanted()
        .filter(|(name, _)| closed.iter().any(|it| it == name))
        .map(|(name, connections)| limit(name, *connections))
        .collect();
    if let Some(before) = before {
        changes += &for_all_roles(READ_ONLY, if before == UNSET { "" } else { &before });
        changes += &for_all_roles(BEFORE, "");
    }
    if changes.is_empty() {
        return Ok(false);
    }
    // One transaction, so no client gets in while it would be read-only.
    sql.run(&format!("{}; {changes}", ending_switches())).await.map(|()| true)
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
