//! What the configuration of a server lacks. It does no harm until something else fails.

use tokio_postgres::Row;

use crate::observer::{Postgres, PostgresError};

/// The first errors in the configuration files. Postgres also calls it an error if a new value needs a restart. Wrong
/// settings of extensions do not prevent a start, and neither do the four that name objects in a database.
macro_rules! file_errors {
    () => { "ARRAY(SELECT concat_ws(': ', sourcefile || ', line ' || sourceline, file.name, error)
                   FROM pg_file_settings AS file
                  WHERE error IS NOT NULL AND error NOT LIKE '% cannot be changed without restarting %'
                    AND COALESCE(file.name, '') NOT LIKE '%.%'
                    AND lower(COALESCE(file.name, '')) NOT IN
                        ('default_table_access_method', 'default_tablespace', 'default_text_search_config',
                         'temp_tablespaces')
                    AND NOT COALESCE((SELECT pending_restart FROM pg_settings AS now
                                       WHERE lower(now.name) = lower(file.name)), false)
                  ORDER BY seqno LIMIT 3)" };
}
pub(super) use file_errors;

/// The condition for rows of `pg_settings` that need a restart. A primary that was promoted flags its settings for recovery
/// when they are removed from the files, although it does not use them.
macro_rules! needs_restart {
    () => {
        "pending_restart AND (pg_is_in_recovery() OR name NOT LIKE 'recovery\\_target%')"
    };
}
pub(super) use needs_restart;

/// `wal_keep_size` is in megabytes.
const OMISSIONS: &str = concat!("
    SELECT ARRAY(SELECT name FROM pg_settings WHERE ", needs_restart!(), " ORDER BY name) AS pending,
           current_setting('logging_collector') = 'off'
               AND position('syslog' IN current_setting('log_destination')) = 0 AS prints_log,
           ARRAY(SELECT application_name FROM pg_stat_replication
                  WHERE state = 'streaming' AND current_setting('archive_mode') = 'off'
                    AND (SELECT setting = '0' FROM pg_settings WHERE name = 'wal_keep_size')
                    AND pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE active_pid IS NOT NULL)
                  ORDER BY application_name) AS without_wal,
           (SELECT current_setting(name) FROM pg_settings
             WHERE name = 'wal_sender_timeout' AND setting::int NOT BETWEEN 1 AND 10000
               AND current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery()) AS sender_timeout");

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Omissions {
    /// Settings that were changed, and need a restart of the server.
    pub pending_restart: Vec<String>,
    /// Whether nobody can read the log of the server.
    pub has_no_log: bool,
    /// Receivers of WAL for which the server keeps none: no replication slot, no `wal_keep_size`, no archive.
    pub without_wal: Vec<String>,
    /// `wal_sender_timeout`, if it is more than 10 s or never ends, and commits wait for a standby.
    pub sender_timeout: Option<String>,
}

impl Postgres {
    /// What the configuration of this server lacks now.
    pub async fn omissions(&self) -> Result<Omissions, PostgresError> {
        let prints_nowhere = self.prints_nowhere().await;
        let read = |row: &Row| {
            let prints_log: bool = row.try_get("prints_log")?;
            Ok(Omissions {
                pending_restart: row.try_get("pending")?,
                has_no_log: prints_log && prints_nowhere,
                without_wal: row.try_get("without_wal")?,
                sender_timeout: row.try_get("sender_timeout")?,
            })
        };
        self.one("say what its configuration lacks", OMISSIONS, read).await
    }
}
