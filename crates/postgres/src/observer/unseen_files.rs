//! Which files the server sees. In a container of its own, those differ from the files of its observer.

use tokio_postgres::types::Type;

use crate::observer::{Postgres, PostgresError};

const WHAT: &str = "look for files";
const IS_SUPERUSER: &str = "SELECT current_setting('is_superuser')::boolean AS is_superuser";
const MISSING: &str =
    "SELECT path FROM unnest($1) AS path WHERE (pg_stat_file(path, true)).size IS NULL";

impl Postgres {
    /// Those of the `paths` at which the server sees nothing. Empty if this user may not ask that.
    pub async fn unseen_files(&self, paths: &[String]) -> Result<Vec<String>, PostgresError> {
        if !self.one::<bool>(WHAT, IS_SUPERUSER).await? {
            return Ok(Vec::new());
        }
        self.all(WHAT, MISSING, &[(&paths, Type::TEXT_ARRAY)]).await
    }
}
