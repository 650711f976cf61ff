//! Tells a changed password from an old one, without showing either.

use crate::observer::{Postgres, PostgresError, name::name, refused};

/// A SCRAM secret is `SCRAM-SHA-256$ITERATIONS:SALT$KEYS`. Each change of a password makes a new random salt, and Postgres
/// tells it to everybody who tries to log in.
const SALTS: &str = "
    SELECT rolname || ':' || split_part(split_part(rolpassword, ':', 2), '$', 1) AS salt
      FROM pg_authid
     WHERE rolcanlogin AND rolpassword LIKE 'SCRAM-SHA-256$%'
     ORDER BY rolname LIMIT 10000";

impl Postgres {
    /// `USER:SALT` for each user with a SCRAM secret.
    pub async fn salts(&self) -> Result<Vec<String>, PostgresError> {
        const WHAT: &str = "list the salts of its passwords";
        let rows = self.query(WHAT, SALTS, &[]).await?;
        let salts = rows.iter().map(|row| name(row, "salt"));
        salts.collect::<Result<_, _>>().map_err(|source| refused(WHAT, source))
    }
}
