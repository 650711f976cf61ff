//! Points a standby that has lost its primary at the new one, without a restart.

use tokio_postgres::types::Type;

use crate::{
    conninfo,
    observer::{
        Postgres, PostgresError,
        promotion::{NO_SETTING_IS_GONE, WAKE_RECOVERY},
        refused,
    },
    upgrade::literal,
};

/// A standby of Postgres 12 needs a restart for another `primary_conninfo`.
const LOST: &str = "
    SELECT setting FROM pg_settings
     WHERE name = 'primary_conninfo' AND context = 'sighup' AND pg_is_in_recovery()
       AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')";

/// Whether a reload would apply nothing new.
const FILES_ARE_LOADED: &str = "
    pg_conf_load_time() >= ALL (
        SELECT (pg_stat_file(path, true)).modification
          FROM (SELECT sourcefile FROM pg_file_settings
                UNION SELECT sourcefile FROM pg_settings WHERE sourcefile IS NOT NULL
                UNION SELECT setting FROM pg_settings WHERE name IN ('hba_file', 'ident_file')) AS files (path))";

/// Keeps in the session the lines of the password file `$1`, and its first line once more for the server `$2`. So no password
/// leaves the server, or is part of a statement that it may log.
const READ_PASSWORDS: &str = r"
    SELECT set_config('pgcm.passwords', rtrim(lines, E'\n') || E'\n' || $2 || substring(lines FROM ':\*:[^\n]*'), false) IS NULL
      FROM pg_read_file($1) AS lines WHERE lines ~ ':\*:'";
const PASSWORDS: &str = r"SELECT unnest(string_to_array(current_setting('pgcm.passwords'), E'\n'))";
/// With these options COPY escapes and converts nothing.
const VERBATIM: &str = r"FORMAT csv, DELIMITER E'\x01', QUOTE E'\x02', ENCODING 'SQL_ASCII'";

impl Postgres {
    /// The `primary_conninfo` of a standby that does not stream, which may be empty. `None` for any other server.
    pub async fn lost_upstream(&self) -> Result<Option<String>, PostgresError> {
        Ok(self.all("say whether it streams", LOST, &[]).await?.pop())
    }

    /// Makes a standby connect now that would wait for `wal_retrieve_retry_interval`. That takes a reload, so nothing
    /// happens if somebody has changed its files.
    pub async fn retry_upstream(&self) -> Result<(), PostgresError> {
        let sql = format!("{WAKE_RECOVERY} AND {NO_SETTING_IS_GONE} AND {FILES_ARE_LOADED}");
        self.query("connect to the primary again", &sql, &[]).await.map(drop)
    }

    /// Adds a line for `host` and `port` to the password `file`, with the user and the password of its first line. A file without
    /// such a line stays as it is.
    pub async fn extend_password_file(
        &self,
        file: &str,
        host: &str,
        port: &str,
    ) -> Result<(), PostgresError> {
        let (what, limit) = ("extend its password file", self.options.query_timeout);
        let server = format!("{}:{port}", host.replace(':', r"\:"));
        let work = async {
            let (client, failed) = (self.connect(limit).await?, |source| refused(what, source));
            let read = client
                .query_typed(READ_PASSWORDS, &[(&file, Type::TEXT), (&server, Type::TEXT)])
                .await;
            if read.map_err(failed)?.is_empty() {
                return Ok(());
            }
            client
                .batch_execute(&format!("COPY ({PASSWORDS}) TO {} ({VERBATIM})", literal(file)))
                .await
                .map_err(failed)
        };
        tokio::time::timeout(limit, work)
            .await
            .unwrap_or(Err(PostgresError::TimedOut { what, limit }))
    }

    /// Makes this standby connect with these `pairs` of a connection string, by ALTER SYSTEM.
    pub async fn set_upstream(&self, pairs: Vec<(String, String)>) -> Result<(), PostgresError> {
        const WHAT: &str = "follow the new primary";
        let sql =
            format!("ALTER SYSTEM SET primary_conninfo = {}", literal(&conninfo::joined(pairs)));
        self.query(WHAT, &sql, &[]).await?;
        self.reload().await
    }
}
