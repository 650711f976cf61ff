//! The fence: `CONNECTION LIMIT 0` for clients, and read-only transactions as the default for the superusers whom that
//! limit does not stop. It survives a crash and a failover, and replication passes it.
//!
//! Only replicated databases get it. Patroni rewinds no node from a primary whose database `postgres` is read-only.

use std::collections::BTreeMap;

use crate::upgrade::{Answer, NAME, SWITCH, Sql, array, identifier, literal, survey};

/// The key of the advisory lock that the keeper of the fence holds.
const KEEPER: &str = "1885823853, 1";

pub(super) const READ_ONLY: &str = "default_transaction_read_only";
/// While the fence is closed, this setting of a database has its earlier value of [`READ_ONLY`], or [`UNSET`].
pub(super) const BEFORE: &str = "pgcm.read_only_before";
pub(super) const UNSET: &str = "unset";

/// Conditions for rows of `pg_stat_activity`.
const IS_SUPERUSER: &str = "usesysid IN (SELECT oid FROM pg_roles WHERE rolsuper)";
const IS_OURS: &str = "application_name ~ '^(pgcm|Patroni)'";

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
    Ok(present(sql, databases)
        .await?
        .into_iter()
        .filter(|it| it.is_closed)
        .map(|it| it.name)
        .collect())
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

/// What one database has of the fence.
struct Present {
    name: String,
    is_closed: bool,
    /// Its values of [`READ_ONLY`] and [`BEFORE`]. They are empty if they are not set.
    read_only: String,
    before: String,
}

/// It takes one query, because clients may be waiting.
async fn present(sql: &Sql, databases: &[&str]) -> Answer<Vec<Present>> {
    let value = |name| {
        format!(
            "(SELECT option_value FROM pg_options_to_table(setconfig) WHERE option_name = '{name}')"
        )
    };
    let query = format!(
        "SELECT datname, datconnlimit = 0, {}, {} FROM pg_database d
           LEFT JOIN pg_db_role_setting ON (setdatabase, setrole) = (d.oid, 0) WHERE datname = ANY({}) AND datconnlimit <> -2",
        value(READ_ONLY),
        value(BEFORE),
        array(databases.iter().copied())
    );
    let read = |[name, closed, read_only, before]: [String; 4]| Present {
        name,
        is_closed: closed == "t",
        read_only,
        before,
    };
    Ok(sql.rows(&query).await?.into_iter().map(read).collect())
}

fn alter(database: &str, change: &str) -> String {
    format!("ALTER DATABASE {} {change};", identifier(database))
}

/// Admits no more clients, and if it `stops_superusers`, makes their new sessions read-only. Returns whether that is new.
pub async fn close(sql: &Sql, databases: &[&str], stops_superusers: bool) -> Answer<bool> {
    let mut changes = String::new();
    for Present { name, is_closed, read_only, before } in present(sql, databases).await? {
        if !is_closed {
            changes += &alter(&name, "CONNECTION LIMIT 0");
        }
        // A value that somebody has given it behind the fence is the one to get back.
        if stops_superusers && (before.is_empty() || read_only != "on") {
            let before = literal(if read_only.is_empty() { UNSET } else { &read_only });
            changes += &alter(&name, &format!("SET {BEFORE} = {before}"));
            changes += &alter(&name, &format!("SET {READ_ONLY} = on"));
        }
    }
    if changes.is_empty() {
        return Ok(false);
    }
    sql.run(&changes).await.map(|()| true)
}

/// Gives each fenced database its own limit and its own default back. Returns whether there was one.
pub async fn open(sql: &Sql, databases: &[(&str, i32)]) -> Answer<bool> {
    let found = present(sql, &Vec::from_iter(databases.iter().map(|(name, _)| *name))).await?;
    let (limits, mut changes) = (BTreeMap::from_iter(databases.iter().copied()), String::new());
    for Present { name, is_closed, before, .. } in &found {
        if let Some(connections) = limits.get(&**name).filter(|it| *is_closed && **it != 0) {
            changes += &alter(name, &format!("CONNECTION LIMIT {connections}"));
        }
        let default = match before.as_str() {
            "" => continue,
            UNSET => format!("RESET {READ_ONLY}"),
            value => format!("SET {READ_ONLY} = {}", literal(value)),
        };
        changes += &(alter(name, &default) + &alter(name, &format!("RESET {BEFORE}")));
    }
    if changes.is_empty() {
        return Ok(false);
    }
    // One transaction, so no client gets in while it would be read-only.
    sql.run(&format!("{}; {changes}", ending_switches())).await?;
    // A superuser who has logged in behind the fence would stay so.
    let read_only = array(found.iter().filter(|it| !it.before.is_empty()).map(|it| &*it.name));
    let ending = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
          WHERE datname = ANY({read_only}) AND backend_type = 'client backend' AND {IS_SUPERUSER} AND NOT {IS_OURS}"
    );
    sql.run(&ending).await.map(|()| true)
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
    let stays = if superusers_too { IS_OURS } else { "true" };
    sql.until_none(&format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
          WHERE datname = ANY({}) AND backend_type = 'client backend'
            AND NOT ({IS_SUPERUSER} AND {stays})",
        array(databases.iter().copied())
    ))
    .await
}

/// The names of two-phase transactions. They could commit without a session.
pub async fn prepared_transactions(sql: &Sql) -> Answer<Vec<String>> {
    sql.column("SELECT gid FROM pg_prepared_xacts").await
}
