//! Questions that only a session in each database can answer.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::timeout;

use crate::observer::{Postgres, PostgresError, refused, row::names};

/// A session in a template would prevent `CREATE DATABASE`.
const DATABASES: &str = "
    SELECT datname::text AS name FROM pg_database
     WHERE datallowconn AND NOT datistemplate
     ORDER BY datname";
/// Each database needs a session of its own.
const MOST: usize = 50;

/// The names that a database answers with.
type Names = Result<Vec<String>, PostgresError>;

/// What was found in the databases of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// In order, and each once.
    pub found: Vec<String>,
    /// How many databases were not asked, or did not answer.
    pub unasked: usize,
}

impl Postgres {
    /// Runs `sql`, which returns a column `name`, in up to 50 databases in the order of their names, for no longer than
    /// `limit`. An error counts as an answer if `meaning` has a name for it.
    pub(super) async fn ask_databases(
        &self,
        what: &'static str,
        sql: &str,
        limit: Duration,
        meaning: fn(&PostgresError) -> Option<String>,
    ) -> Result<Survey, PostgresError> {
        const WHAT: &str = "list its databases";
        let databases = names(WHAT, &self.query(WHAT, DATABASES, &[]).await?)?;
        let (mut found, mut unasked) = (BTreeSet::new(), databases.len());
        let ask = async {
            for database in databases.iter().take(MOST) {
                let answer = self.ask_database(database, what, sql).await;
                if let Some(names) = answer.map_or_else(|it| Some(vec![meaning(&it)?]), Some) {
                    found.extend(names);
                    unasked -= 1;
                }
            }
        };
        let _ = timeout(limit, ask).await;
        Ok(Survey { found: found.into_iter().collect(), unasked })
    }

    async fn ask_database(&self, database: &str, what: &'static str, sql: &str) -> Names {
        let client = self.connect_to(database, self.options.query_timeout).await?;
        let rows = client.query_typed(sql, &[]).await;
        names(what, &rows.map_err(|source| refused(what, source))?)
    }
}
