//! What the configuration of a server lacks. It does no harm until something else fails.

use serde::Deserialize;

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

/// `wal_keep_size` is in megabytes. Here `has_no_log` only says that the server prints its log. SQL does not show where to.
const OMISSIONS: &str = concat!("
    SELECT ARRAY(SELECT name FROM pg_settings WHERE ", needs_restart!(), " ORDER BY name) AS pending_restart,
           current_setting('logging_collector') = 'off'
               AND position('syslog' IN current_setting('log_destination')) = 0 AS has_no_log,
           ARRAY(SELECT application_name FROM pg_stat_replication
                  WHERE state = 'streaming' AND current_setting('archive_mode') = 'off'
                    AND (SELECT setting = '0' FROM pg_settings WHERE name = 'wal_keep_size')
                    AND pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE active_pid IS NOT NULL)
                  ORDER BY application_name) AS without_wal,
           (SELECT current_setting(name) FROM pg_settings
             WHERE name = 'wal_sender_timeout' AND setting::int NOT BETWEEN 1 AND 10000
               AND current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery()) AS sender_timeout");

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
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
        let found: Omissions = self.one("say what its configuration lacks", OMISSIONS).await?;
        Ok(Omissions { has_no_log: found.has_no_log && prints_nowhere, ..found })
    }
}
