//! The settings of a server as its clients get them. pgcm's own session replaces some, so those come from the files.

use std::collections::BTreeMap;

use crate::upgrade::{Answer, Sql};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Setting {
    /// As Postgres prints it, in its base unit.
    pub value: String,
    /// As a file or the command line has it. `None` if it has its default.
    pub written: Option<String>,
    /// `ALTER SYSTEM` has set it, so it wins over the files that a cluster manager writes.
    pub is_altered: bool,
    /// Each session can have its own value, so it may change what statements do.
    pub is_of_sessions: bool,
}

/// By their names in lower case.
pub type Settings = BTreeMap<String, Setting>;

/// All that the server knows, and those of applications, such as `app.region`.
pub async fn all(sql: &Sql) -> Answer<Settings> {
    let all = r"
        WITH files AS (SELECT DISTINCT ON (1) lower(name) AS name, setting, sourcefile FROM pg_file_settings
                        WHERE applied ORDER BY 1, seqno DESC),
             known AS (SELECT lower(name) AS name, reset_val, boot_val, source, context FROM pg_settings)
        SELECT name,
               CASE WHEN source IN ('client', 'session', 'user', 'database', 'database user', 'global') OR source IS NULL
                    THEN coalesce(setting, boot_val) ELSE reset_val END,
               setting IS NOT NULL OR source IN ('configuration file', 'command line'),
               CASE source WHEN 'command line' THEN reset_val ELSE coalesce(setting, reset_val) END,
               sourcefile ~ '/postgresql\.auto\.conf$' AND source IS DISTINCT FROM 'command line',
               coalesce(context, 'user') !~ 'postmaster|sighup|internal'
          FROM known FULL JOIN files USING (name)";
    let read = |[name, value, is_set, written, altered, of_sessions]: [String; 6]| {
        let written = (is_set == "t").then_some(written);
        let (is_altered, is_of_sessions) = (altered == "t", of_sessions == "t");
        (name, Setting { value, written, is_altered, is_of_sessions })
    };
    Ok(sql.rows(all).await?.into_iter().map(read).collect())
}

/// Gives `target` what `ALTER ROLE ALL SET` has set in `source`. `pg_upgrade` leaves that out.
pub async fn copy_of_all_roles(source: &Sql, target: &Sql) -> Answer<()> {
    let read = "SELECT quote_literal(setconfig) FROM pg_db_role_setting WHERE (setdatabase, setrole) = (0, 0)";
    let Some(list) = source.column(read).await?.pop() else { return Ok(()) };
    // A statement would have to quote the items of lists again.
    target
        .run(&format!(
            "ALTER ROLE ALL RESET ALL; INSERT INTO pg_db_role_setting VALUES (0, 0, {list})"
        ))
        .await
}

/// The rules of `pg_hba.conf` in their order, without their options.
pub async fn login_rules(sql: &Sql) -> Answer<Vec<String>> {
    sql.column("SELECT concat_ws(' ', type, database, user_name, address, netmask, auth_method) FROM pg_hba_file_rules").await
}

/// One line of `postgresql.conf`.
pub fn line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", quoted(value))
}

/// A `value` as `postgresql.conf` needs it.
pub fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n"))
}
