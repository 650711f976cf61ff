//! The sessions of clients. A shutdown ends them all.

use std::time::Duration;

use tokio_postgres::Row;

use crate::observer::{Postgres, PostgresError, name};

/// It never contains the text of a statement: that may contain secrets, and this data is sent to other machines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Session {
    pub pid: i32,
    pub user: String,
    pub database: String,
    pub application: String,
    /// `active`, `idle`, `idle in transaction`, …
    pub state: String,
    /// The address of its client. Empty for a Unix socket.
    pub client: String,
    /// How long it has been connected.
    pub age: Duration,
    /// How long its transaction has been open.
    pub transaction: Option<Duration>,
    /// Whether it makes a dump or a backup.
    pub is_backup: bool,
    /// Whether its role could not log in to its database again.
    pub is_barred: bool,
}

/// Without those of pgcm and Patroni, which expect the shutdown. No view shows a backup that `pg_backup_start` began, so
/// the last statement and the names of the usual tools must do. The oldest transactions come first.
const SESSIONS: &str = r"
    SELECT pid, COALESCE(usename, '') AS usename, COALESCE(datname, '') AS datname,
           COALESCE(application_name, '') AS application_name, COALESCE(state, '') AS state,
           COALESCE(host(client_addr), '') AS client,
           COALESCE(extract(epoch FROM clock_timestamp() - backend_start) * 1000, 0)::bigint AS age_ms,
           (extract(epoch FROM clock_timestamp() - xact_start) * 1000)::bigint AS transaction_ms,
           COALESCE(backend_type = 'walsender' OR query ~* '\m(pg_backup_start|pg_start_backup)\s*\('
                    OR application_name ~* '^(pg_dump|pg_dumpall|pgbackrest \[backup\]|pg_probackup|pg_rman)$',
                    false) AS backup,
           EXISTS (SELECT FROM pg_roles r, pg_database d
                    WHERE r.oid = usesysid AND d.oid = a.datid
                      AND (NOT rolcanlogin OR NOT datallowconn OR rolvaliduntil < now()
                           OR NOT rolsuper AND (0 IN (rolconnlimit, datconnlimit)
                                                OR NOT has_database_privilege(r.oid, d.oid, 'CONNECT')))) AS barred
      FROM pg_stat_activity a
     WHERE (backend_type = 'client backend' AND COALESCE(application_name, '') !~ '^(pgcm |Patroni)')
        OR pid IN (SELECT pid FROM pg_stat_replication WHERE state = 'backup')
     ORDER BY xact_start, pid LIMIT 10000";

impl Postgres {
    /// Up to 10,000 sessions of clients, and base backups.
    pub async fn sessions(&self) -> Result<Vec<Session>, PostgresError> {
        self.all("list its sessions", SESSIONS, &[], session).await
    }
}

fn session(row: &Row) -> Result<Session, tokio_postgres::Error> {
    let span = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let transaction_ms: Option<i64> = row.try_get("transaction_ms")?;
    Ok(Session {
        pid: row.try_get("pid")?,
        user: name::name(row, "usename")?,
        database: name::name(row, "datname")?,
        application: row.try_get("application_name")?,
        state: row.try_get("state")?,
        client: row.try_get("client")?,
        age: span(row.try_get("age_ms")?),
        transaction: transaction_ms.map(span),
        is_backup: row.try_get("backup")?,
        is_barred: row.try_get("barred")?,
    })
}
