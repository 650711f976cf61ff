//! Commits that wait for no standby, although the server has a synchronous one.

use serde::Deserialize;

use crate::observer::{Postgres, PostgresError};

/// Who has such commits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct UnawaitedCommits {
    /// The server's own `synchronous_commit`, if it makes commits wait for no standby.
    pub setting: Option<String>,
    /// Roles and databases with such a value of their own, for example `role batch in database shop`. At most 20.
    pub overrides: Vec<String>,
}

/// The role of this session may have a value of its own, which is not the server's. `pg_db_role_setting` has the values
/// as they were written.
const UNAWAITED: &str = "
    SELECT (SELECT setting FROM pg_settings
             WHERE name = 'synchronous_commit' AND setting IN ('off', 'local')
               AND source NOT IN ('global', 'database', 'user', 'database user')) AS setting,
           ARRAY(SELECT COALESCE(NULLIF(concat_ws(' in ', 'role ' || r.rolname, 'database ' || d.datname), ''),
                                 'all roles') AS who
                   FROM pg_db_role_setting s
                   LEFT JOIN pg_roles r ON r.oid = s.setrole
                   LEFT JOIN pg_database d ON d.oid = s.setdatabase
                  WHERE EXISTS (SELECT FROM unnest(s.setconfig) AS one
                                 WHERE one ~* '^synchronous_commit=(off|local|false|no|0)$')
                  ORDER BY who LIMIT 20) AS overrides
     WHERE NOT pg_is_in_recovery() AND current_setting('synchronous_standby_names') <> ''";

impl Postgres {
    /// Which commits wait for no standby. Nobody is named on a standby, or if no commit is meant to wait.
    pub async fn unawaited_commits(&self) -> Result<UnawaitedCommits, PostgresError> {
        let mut rows = self.all("say which commits wait for a standby", UNAWAITED, &[]).await?;
        Ok(rows.pop().unwrap_or_default())
    }
}
