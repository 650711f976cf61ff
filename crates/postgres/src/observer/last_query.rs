//! Whether a program that keeps a session is still at work.

use std::time::Duration;

use tokio_postgres::types::Type;

use crate::observer::{Postgres, PostgresError};

/// Every user can choose the name of a session.
const SINCE_LAST_QUERY: &str = "
    SELECT (extract(epoch FROM clock_timestamp() - a.query_start) * 1000)::int8 AS age
      FROM pg_stat_activity a JOIN pg_roles r ON r.oid = a.usesysid
     WHERE r.rolsuper AND a.application_name = $1 AND a.query_start IS NOT NULL";

impl Postgres {
    /// How long ago a superuser began a query in a session that has this `name`.
    pub async fn since_last_query(&self, name: &str) -> Result<Option<Duration>, PostgresError> {
        let ages: Vec<i64> =
            self.all("list its sessions", SINCE_LAST_QUERY, &[(&name, Type::TEXT)]).await?;
        // A query in the future was begun before the clock was set back, so its age is not known.
        Ok(ages.into_iter().filter_map(|it| it.try_into().ok()).min().map(Duration::from_millis))
    }
}
