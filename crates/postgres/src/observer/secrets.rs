//! Tells whose password no longer works, without showing any.

use serde::Deserialize;

use crate::observer::{Postgres, PostgresError, row::names};

/// A SCRAM secret is `SCRAM-SHA-256$ITERATIONS:SALT$KEYS`. Each change of a password makes a new random salt, and Postgres
/// tells it to everybody who tries to log in.
const SALTS: &str = "
    SELECT rolname || ':' || split_part(split_part(rolpassword, ':', 2), '$', 1) AS name
      FROM pg_authid
     WHERE rolcanlogin AND rolpassword LIKE 'SCRAM-SHA-256$%'
     ORDER BY rolname LIMIT 10000";

/// A role without a password is a group, or is refused before Postgres would ask for one.
const BARRED: &str = "
    SELECT rolname AS role, ''::name AS database FROM pg_authid
     WHERE rolpassword IS NOT NULL
       AND (NOT rolcanlogin OR rolvaliduntil < now() OR rolconnlimit = 0 AND NOT rolsuper)
     UNION ALL
    SELECT '', datname FROM pg_database WHERE NOT datistemplate AND (NOT datallowconn OR datconnlimit = 0)
     LIMIT 1000";

#[derive(Deserialize)]
struct Barred {
    role: String,
    database: String,
}

impl Postgres {
    /// Pairs of a role and a database that are refused even with the right password. An empty name stands for all.
    pub async fn barred(&self) -> Result<Vec<(String, String)>, PostgresError> {
        let barred: Vec<Barred> =
            self.all("list the roles that may not log in", BARRED, &[]).await?;
        Ok(barred.into_iter().map(|it| (it.role, it.database)).collect())
    }

    /// `USER:SALT` for each user with a SCRAM secret.
    pub async fn salts(&self) -> Result<Vec<String>, PostgresError> {
        const WHAT: &str = "list the salts of its passwords";
        names(WHAT, &self.query(WHAT, SALTS, &[]).await?)
    }
}
