//! Logical replication of one database: its guard, its publication, its subscription, and the marker.

use std::time::Duration;

use crate::{
    lsn::Lsn,
    upgrade::{Answer, NAME, Sql, SqlError, definitions, identity, literal},
};

/// The subscription of this database.
pub(super) const OWN: &str = "pg_subscription WHERE subname = 'pgcm_upgrade'
                      AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// Whether a subscription of this server's publications is among its synchronous standbys, by its name or by `*`.
pub(super) const MATCHES_STANDBY_NAMES: &str =
    r"current_setting('synchronous_standby_names') ~* '\*|\mpgcm_upgrade\M'";

/// The settings of the publisher's session. Subscribers before Postgres 15 do not set the last three, and with other
/// values the text of a date, an interval or a float can mean something else.
pub const PUBLISHER_OPTIONS: &str = "-c default_transaction_read_only=off -c statement_timeout=0 \
                                     -c datestyle=ISO -c intervalstyle=postgres -c extra_float_digits=3";

/// Keeps the text of this session's statements out of logs and of the views that monitoring roles can read. The
/// extensions among these settings need not be loaded.
const UNRECORDED: &str = "
    SELECT set_config(name, value, false) FROM pg_settings JOIN (VALUES
        ('log_statement', 'none'), ('log_min_error_statement', 'panic'), ('log_min_duration_statement', '-1'),
        ('log_min_duration_sample', '-1'), ('log_transaction_sample_rate', '0'), ('debug_print_parse', 'off'),
        ('debug_print_rewritten', 'off'), ('track_activities', 'off'), ('pg_stat_statements.track', 'none'),
        ('pg_stat_monitor.pgsm_track', 'none'), ('pgaudit.log', 'none')) AS wanted (name, value) USING (name)";

/// The objects of this database that have pgcm's name, but are not as pgcm makes them. The owner of a database can create
/// such objects, and pgcm would then run that owner's code as a superuser, or replicate too little.
pub(super) const IMPOSTORS: &str = "
    SELECT 'the schema pgcm_upgrade' FROM pg_namespace n
     WHERE nspname = 'pgcm_upgrade' AND NOT (
           nspowner IN (SELECT oid FROM pg_roles WHERE rolsuper)
           AND EXISTS (SELECT FROM pg_class JOIN pg_roles r ON r.oid = relowner
                        WHERE relnamespace = n.oid AND relname = 'marker' AND rolsuper)
           AND (SELECT count(*) >= 3 AND bool_and(evtenabled IN ('A', 'O'))
                  FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid WHERE pronamespace = n.oid))
    UNION ALL SELECT 'the publication pgcm_upgrade' FROM pg_publication JOIN pg_roles r ON r.oid = pubowner
     WHERE pubname = 'pgcm_upgrade'
       AND NOT (rolsuper AND puballtables AND pubinsert AND pubupdate AND pubdelete AND pubtruncate)
    UNION ALL SELECT 'the subscription pgcm_upgrade' FROM pg_subscription JOIN pg_roles r ON r.oid = subowner
     WHERE subname = 'pgcm_upgrade' AND NOT rolsuper
       AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// Fails if an object of this database only has the name of one of the upgrade. Call it before you use them.
pub async fn check_objects(sql: &Sql) -> Answer<()> {
    match sql.column(IMPOSTORS).await?.pop() {
        Some(object) => Err(SqlError::Impostor { place: sql.place.clone(), object }),
        None => Ok(()),
    }
}

/// Refuses DDL from now on, and creates the marker and the baseline.
pub async fn guard(sql: &Sql) -> Answer<()> {
    if sql.finds(&format!("SELECT FROM pg_namespace WHERE nspname = '{NAME}'")).await? {
        return check_objects(sql).await;
    }
    sql.run(&format!("{}{}", include_str!("guard.sql"), definitions::function())).await?;
    definitions::record(sql).await
}

/// Frees the workers of replication from the fence and from the time limits of applications, and lets them log errors in
/// English, which [`failure`](crate::upgrade::failure) reads. Do it before the copy, so that both clusters have it.
pub async fn set_up_role(sql: &Sql) -> Answer<()> {
    let settings = [
        "lc_messages = 'C'",
        "default_transaction_read_only = off",
        "lock_timeout = 0",
        "statement_timeout = 0",
    ];
    let settings =
        settings.into_iter().chain((sql.version >= 17).then_some("transaction_timeout = 0"));
    sql.run(&settings.map(|it| format!("ALTER ROLE {NAME} SET {it};")).collect::<String>()).await
}

/// Do this before the slot is created. Otherwise the first changes find no publication, and replication stops.
pub async fn publish(sql: &Sql) -> Answer<()> {
    if sql.finds(&format!("SELECT FROM pg_publication WHERE pubname = '{NAME}'")).await? {
        return check_objects(sql).await;
    }
    sql.run(&format!("CREATE PUBLICATION {NAME} FOR ALL TABLES")).await
}

/// Whether a subscription in the database of `sql` applies changes as a superuser, and not as the owner of their table.
///
/// Postgres has the choice from version 16 on. Applying as the owner fails if policies bind the owner, or if the
/// owner has given up a right that another role has.
pub(super) async fn applies_as_superuser(sql: &Sql) -> Answer<bool> {
    let bound = "SELECT FROM pg_class WHERE relkind IN ('r', 'p') AND oid >= 16384 AND (relforcerowsecurity OR relacl IS NOT NULL
                    AND NOT (SELECT bool_and(has_table_privilege(relowner, oid, one))
                               FROM unnest('{SELECT, INSERT, UPDATE, DELETE, TRUNCATE}'::text[]) AS one)) LIMIT 1";
    Ok(sql.version < 16 || sql.finds(bound).await?)
}

/// Creates a subscription that is not enabled, or gives the present one this `conninfo`. The publisher must answer.
pub async fn subscribe(sql: &Sql, conninfo: &str, slot: &str) -> Answer<()> {
    // The statement has a password.
    sql.run(UNRECORDED).await?;
    let conninfo = literal(conninfo);
    if sql.finds(&format!("SELECT FROM {OWN}")).await? {
        check_objects(sql).await?;
        return sql.run(&format!("ALTER SUBSCRIPTION {NAME} CONNECTION {conninfo}")).await;
    }
    let has_choice = sql.version >= 16;
    let owner =
        if has_choice && applies_as_superuser(sql).await? { ", run_as_owner = true" } else { "" };
    // From Postgres 18 on, large transactions would take further workers, whose errors hide their cause.
    let streaming = if sql.version >= 14 { ", streaming = off" } else { "" };
    // A worker has the settings of the role that owns its subscription.
    sql.run(&format!(
        "SET LOCAL ROLE {NAME}; CREATE SUBSCRIPTION {NAME} CONNECTION {conninfo} PUBLICATION {NAME}
           WITH (slot_name = '{slot}', create_slot = false, copy_data = false, enabled = false{owner}{streaming})"
    ))
    .await
}

/// Whether the subscription of this database can change values, because an earlier pgcm has made it without
/// [`PUBLISHER_OPTIONS`]. [`subscribe`] adds them.
pub async fn is_inexact(sql: &Sql) -> Answer<bool> {
    Ok(sql.version < 15
        && sql.finds(&format!("SELECT FROM {OWN} AND subconninfo !~ 'extra_float_digits'")).await?)
}

/// The subscription of one database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscription {
    pub database: String,
    pub is_enabled: bool,
    /// The name of its replication origin, and the position of the last commit that it has applied.
    pub origin: String,
    pub position: String,
    /// The PID of its worker.
    pub worker: Option<u32>,
    /// Whether the worker is in a transaction.
    pub is_applying: bool,
    /// The PID of a session for whose lock the worker waits.
    pub blocker: Option<u32>,
    /// How often it has failed. Postgres counts that from version 15 on.
    pub errors: Option<u64>,
}

/// Those of all databases.
pub async fn subscriptions(sql: &Sql) -> Answer<Vec<Subscription>> {
    let errors = match sql.version {
        ..15 => "NULL",
        _ => "(SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subid = s.oid)",
    };
    let all = format!(
        "SELECT d.datname, subenabled, 'pg_' || s.oid, remote_lsn, w.pid, backend_xid IS NOT NULL,
                CASE wait_event_type WHEN 'Lock' THEN (pg_blocking_pids(w.pid))[1] END, {errors}
           FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid
           LEFT JOIN (SELECT subid, min(pid) AS pid FROM pg_stat_subscription GROUP BY subid) AS w ON subid = s.oid
           LEFT JOIN pg_stat_activity a ON a.pid = w.pid
           LEFT JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid
          WHERE subname = '{NAME}'"
    );
    let read = |[database, enabled, origin, position, worker, applying, blocker, errors]: [String;
                    8]| Subscription {
        database,
        is_enabled: enabled == "t",
        origin,
        position,
        worker: worker.parse().ok(),
        is_applying: applying == "t",
        blocker: blocker.parse().ok(),
        errors: errors.parse().ok(),
    };
    Ok(sql.rows(&all).await?.into_iter().map(read).collect())
}

/// Disconnects the subscriptions of the other cluster if they could confirm a commit of this primary in place of a
/// synchronous standby. Returns whether they must stay away.
///
/// No setting keeps `*` from matching them. Patroni's strict mode writes `*` after it has lost its standbys, so this begins
/// as soon as commits wait in vain.
pub async fn keep_from_confirming(sql: &Sql) -> Answer<bool> {
    sql.finds(&format!(
        "SELECT (SELECT count(pg_terminate_backend(pid)) FROM pg_stat_replication WHERE application_name = '{NAME}')
          WHERE {MATCHES_STANDBY_NAMES}
             OR (current_setting('synchronous_standby_names') <> ''
                 AND (SELECT reset_val NOT IN ('off', 'local') FROM pg_settings WHERE name = 'synchronous_commit')
                 AND NOT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')))"
    ))
    .await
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

/// If that `must_last`, it returns when synchronous standbys know it too.
pub async fn disable(sql: &Sql, must_last: bool) -> Answer<()> {
    let commit = if must_last { "on" } else { "local" };
    sql.run(&format!("SET LOCAL synchronous_commit = {commit}; ALTER SUBSCRIPTION {NAME} DISABLE"))
        .await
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

/// Removes all of the above, and puts replica identities back. It needs no other cluster. An object that no superuser owns is not pgcm's, and stays.
pub async fn remove(sql: &Sql) -> Answer<()> {
    let is_ours = async |object: &str, owner: &str| {
        sql.finds(&format!(
            "SELECT FROM {object} AND {owner} IN (SELECT oid FROM pg_roles WHERE rolsuper)"
        ))
        .await
    };
    if is_ours(OWN, "subowner").await? {
        sql.run(&format!("ALTER SUBSCRIPTION {NAME} DISABLE")).await?;
        sql.run(&format!("ALTER SUBSCRIPTION {NAME} SET (slot_name = NONE)")).await?;
        sql.run(&format!("DROP SUBSCRIPTION {NAME}")).await?;
    }
    if is_ours(&format!("pg_publication WHERE pubname = '{NAME}'"), "pubowner").await? {
        sql.run(&format!("DROP PUBLICATION {NAME}")).await?;
    }
    if is_ours(&format!("pg_namespace WHERE nspname = '{NAME}'"), "nspowner").await? {
        // Two transactions, so that a dump that has locked the marker does not keep the guard.
        sql.run(&format!("DROP FUNCTION IF EXISTS {NAME}.guard CASCADE")).await?;
        let mut locked = None;
        for change in identity::to_undo(sql).await? {
            if !change.try_make(sql).await? {
                locked = Some(change.table);
            }
        }
        if let Some(table) = locked {
            return Err(sql.locked(&table));
        }
        sql.run(&format!(
            "DROP TABLE IF EXISTS {NAME}.marker, {NAME}.baseline, {NAME}.identities;
             DROP FUNCTION IF EXISTS {NAME}.definitions; DROP SCHEMA {NAME}"
        ))
        .await?;
    }
    Ok(())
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
