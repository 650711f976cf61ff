//! Settings that clients or the archive notice. Each node has its own configuration files, so the next primary may have
//! other values.

use tokio_postgres::types::Type;

use crate::observer::{Postgres, PostgresError, row::names};

/// The settings, and what happens if the next primary has another value.
pub const NOTICED: [(&str, &str); 11] = [
    ("search_path", "queries may not find their tables"),
    ("TimeZone", "timestamps may shift"),
    ("DateStyle", "dates may be read differently"),
    ("default_text_search_config", "searches may find other rows"),
    ("default_transaction_isolation", "transactions may see other rows"),
    ("statement_timeout", "long queries may be cancelled, or never end"),
    ("lock_timeout", "queries that wait for a lock may be cancelled, or never end"),
    ("idle_in_transaction_session_timeout", "open transactions may be ended, or never end"),
    ("synchronous_commit", "a crash may lose commits"),
    ("wal_sender_timeout", "commits may wait longer for a standby that hangs"),
    ("archive_mode", "the archive may lack WAL"),
];

/// The sessions of pgcm have their own values for most of these, so only the files say what clients get. With a syntax
/// error nothing in them is applied, and nothing is known. Two files may write the same value in different ways.
const SETTINGS: &str = r#"
    WITH files AS MATERIALIZED (
         SELECT lower(name) AS name, setting FROM pg_file_settings WHERE applied)
    SELECT own.name || ' = ' ||
           CASE WHEN own.name = 'archive_mode' THEN
                     CASE WHEN own.setting = 'off' THEN 'off'
                          WHEN current_setting('archive_command') = ''
                               AND COALESCE(current_setting('archive_library', true), '') = ''
                          THEN 'on without archive_command'
                          ELSE 'on' END
                WHEN own.unit = 'ms' THEN
                     (extract(epoch FROM (value || CASE WHEN value ~ '^[0-9]+$' THEN 'ms' ELSE '' END)::interval)
                      * 1000)::bigint || ' ms'
                ELSE regexp_replace(replace(replace(replace(value, '"', ''), ', ', ','), 'pg_catalog.', ''),
                                    '^(Etc/)?(GMT|UCT|UTC|Zulu)$', 'UTC', 'i') END AS name
      FROM pg_settings AS own
      LEFT JOIN files ON files.name = lower(own.name)
     CROSS JOIN LATERAL (SELECT COALESCE(files.setting, own.boot_val) AS value) AS given
     WHERE own.name = ANY($1) AND EXISTS (SELECT FROM files)"#;

impl Postgres {
    /// The values of [`NOTICED`] that clients of this server get, such as `search_path = app,public`, unless their role
    /// or database has its own.
    pub async fn client_settings(&self) -> Result<Vec<String>, PostgresError> {
        const WHAT: &str = "list the settings of its clients";
        let noticed = NOTICED.map(|(name, _)| name).to_vec();
        names(WHAT, &self.query(WHAT, SETTINGS, &[(&noticed, Type::TEXT_ARRAY)]).await?)
    }
}
