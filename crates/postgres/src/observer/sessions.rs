//! The sessions of clients. A shutdown ends them all.

use std::{fmt, time::Duration};

use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::{
    observer::{Parameter, Postgres, PostgresError},
    terminated::{Backend, Terminated},
};

/// It never contains the text of a statement: that may contain secrets, and this data is sent to other machines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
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
    pub age_ms: u64,
    /// How long its transaction has been open.
    pub transaction_ms: Option<u64>,
    /// Whether it makes a dump or a backup.
    pub is_backup: bool,
    /// Whether its role could not log in to its database again.
    pub is_barred: bool,
}

impl Session {
    /// Whether its transaction waits for the client.
    pub fn is_idle_in_transaction(&self) -> bool {
        self.state == "idle in transaction"
    }

    /// How long its transaction has been open.
    pub fn transaction(&self) -> Option<Duration> {
        self.transaction_ms.map(Duration::from_millis)
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pid, user, database, application, state, mut client, .. } = self.clone();
        if client.is_empty() {
            "its own machine".clone_into(&mut client);
        }
        let age_ms = self.transaction_ms.unwrap_or(0);
        Terminated { pid, user, database, application, state, age_ms, client }.fmt(f)
    }
}

/// Without those of pgcm and Patroni, which expect the shutdown. No view shows a backup that `pg_backup_start` began, so
/// the last statement and the names of the usual tools must do. The oldest transactions come first.
const SESSIONS: &str = r"
    SELECT pid, COALESCE(usename, '') AS user, COALESCE(datname, '') AS database,
           COALESCE(application_name, '') AS application, COALESCE(state, '') AS state,
           COALESCE(host(client_addr), '') AS client,
           GREATEST(0, extract(epoch FROM clock_timestamp() - backend_start) * 1000)::bigint AS age_ms,
           CASE WHEN xact_start IS NOT NULL
                THEN GREATEST(0, extract(epoch FROM clock_timestamp() - xact_start) * 1000)::bigint END AS transaction_ms,
           COALESCE(backend_type = 'walsender' OR query ~* '\m(pg_backup_start|pg_start_backup)\s*\('
                    OR application_name ~* '^(pg_dump|pg_dumpall|pgbackrest \[backup\]|pg_probackup|pg_rman)$',
                    false) AS is_backup,
           EXISTS (SELECT FROM pg_roles r, pg_database d
                    WHERE r.oid = usesysid AND d.oid = a.datid
                      AND (NOT rolcanlogin OR NOT datallowconn OR rolvaliduntil < now()
                           OR NOT rolsuper AND (0 IN (rolconnlimit, datconnlimit)
                                                OR NOT has_database_privilege(r.oid, d.oid, 'CONNECT')))) AS is_barred
      FROM pg_stat_activity a
     WHERE (backend_type = 'client backend' AND COALESCE(application_name, '') !~ '^(pgcm |Patroni($| ))')
        OR pid IN (SELECT pid FROM pg_stat_replication WHERE state = 'backup')
     ORDER BY xact_start, pid LIMIT 10000";

/// A backend in SyncRep has already committed on this node. Ending it would only hide that from its client.
/// The port must match too, because a process on another machine can have the same PID. For a Unix socket it is -1 in
/// this view, and 0 in the parameter.
const TERMINATE: &str = "
    SELECT a.pid, COALESCE(usename, '') AS user, COALESCE(datname, '') AS database,
           COALESCE(application_name, '') AS application, COALESCE(state, '') AS state,
           GREATEST(0, extract(epoch FROM clock_timestamp() - xact_start) * 1000)::bigint AS age_ms,
           COALESCE(host(client_addr), '') AS client, pg_terminate_backend(a.pid) AS told
      FROM pg_stat_activity a
      JOIN unnest($1::bigint[], $2::int[]) AS b (pid, port) ON b.pid = a.pid
     WHERE backend_type = 'client backend' AND a.pid <> pg_backend_pid() AND xact_start IS NOT NULL
       AND wait_event IS DISTINCT FROM 'SyncRep' AND client_port = COALESCE(NULLIF(b.port, 0), -1)
       AND clock_timestamp() - xact_start >= $3::bigint * interval '1 millisecond'";

/// One statement, so that no other time passes between the look and the signal. A transaction of 0.1 s may go on for
/// long, and then the others would be disconnected in vain.
const DISCONNECT: &str = "
    WITH named AS (
        SELECT a.* FROM pg_stat_activity a JOIN unnest($1::bigint[], $2::int[]) AS b (pid, port) ON b.pid = a.pid
         WHERE backend_type = 'client backend' AND client_port = COALESCE(NULLIF(b.port, 0), -1))
    SELECT pid, COALESCE(usename, '') AS user, COALESCE(datname, '') AS database,
           COALESCE(application_name, '') AS application, COALESCE(state, '') AS state, 0::bigint AS age_ms,
           COALESCE(host(client_addr), '') AS client,
           CASE WHEN state = 'idle'
                 AND NOT EXISTS (SELECT FROM named WHERE clock_timestamp() - xact_start > interval '0.1 s')
                THEN pg_terminate_backend(pid) ELSE false END AS is_ended
      FROM named";

/// A session that a statement has looked at, and whether it has ended it.
#[derive(Deserialize)]
pub(super) struct Outcome {
    #[serde(flatten)]
    pub(super) session: Terminated,
    pub(super) is_ended: Option<bool>,
}

impl Postgres {
    /// Ends those of `backends` that are idle, unless one is in a long transaction. Returns them, and how many remain.
    pub async fn disconnect(
        &self,
        backends: &[Backend],
    ) -> Result<(Vec<Terminated>, usize), PostgresError> {
        let (pids, ports) = columns(backends);
        let parameters: [Parameter<'_>; 2] =
            [(&pids, Type::INT8_ARRAY), (&ports, Type::INT4_ARRAY)];
        let all: Vec<Outcome> =
            self.all("disconnect idle sessions", DISCONNECT, &parameters).await?;
        let (ended, remaining): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| it.is_ended == Some(true));
        Ok((ended.into_iter().map(|it| it.session).collect(), remaining.len()))
    }

    /// Ends those of `backends` whose transaction has been open for at least `min_age`. Backends that wait for a
    /// standby to confirm their commit are skipped. Returns the ended transactions.
    pub async fn terminate(
        &self,
        backends: &[Backend],
        min_age: Duration,
    ) -> Result<Vec<Terminated>, PostgresError> {
        let (pids, ports) = columns(backends);
        let min_age = i64::try_from(min_age.as_millis()).unwrap_or(i64::MAX);
        let parameters: [Parameter<'_>; 3] =
            [(&pids, Type::INT8_ARRAY), (&ports, Type::INT4_ARRAY), (&min_age, Type::INT8)];
        self.all("terminate transactions", TERMINATE, &parameters).await
    }

    /// Up to 10,000 sessions of clients, and base backups.
    pub async fn sessions(&self) -> Result<Vec<Session>, PostgresError> {
        self.all("list its sessions", SESSIONS, &[]).await
    }
}

fn columns(backends: &[Backend]) -> (Vec<i64>, Vec<i32>) {
    backends.iter().map(|it| (i64::from(it.pid), i32::from(it.port))).unzip()
}
