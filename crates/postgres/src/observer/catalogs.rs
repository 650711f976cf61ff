//! Remembers which databases are alike, so that a check need not open a session in each of a thousand.
//!
//! What a database uses changes rarely. What the machine has for it can change with each update of a package. So only the
//! former is remembered, and each check looks into one database of each kind anew.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde::Deserialize;
use tokio::time::sleep;

use crate::{
    observer::{Postgres, PostgresError, databases::Database, row},
    session::SessionError,
};

/// With so few databases, each check looks into all of them.
const FEW: usize = 50;
/// Interval between two looks for new databases.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A database is looked at again after this long, and counts as unknown after twice as long.
const RENEWED: Duration = Duration::from_secs(600);
/// How many known databases are looked at again in one poll, as a share of all: together in half of [`RENEWED`].
const RENEWAL_POLLS: usize = 60;

/// An unlogged table can be filled at any moment, so a database that has one is like no other.
const KINDS: &str = "
    SELECT (SELECT hashtextextended(concat(array_agg(DISTINCT probin ORDER BY probin)), 0) FROM pg_proc WHERE probin IS NOT NULL)
           || ' ' || (SELECT hashtextextended(concat(array_agg(extname || extversion ORDER BY extname)), 0) FROM pg_extension) AS files,
           (SELECT hashtextextended(concat(array_agg(concat(collprovider, collname) ORDER BY collname)), 0)::text
              FROM pg_collation WHERE oid IN (SELECT unnest(indcollation) FROM pg_index))
           AS collations,
           CASE WHEN EXISTS (SELECT FROM pg_class WHERE relpersistence = 'u') THEN current_database()::text ELSE '' END
           AS unlogged";

/// For each question a text that is equal in databases which give the same answer.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Kinds {
    pub(super) files: String,
    pub(super) collations: String,
    pub(super) unlogged: String,
}

/// The last look at each database, by its OID. `None` if that has failed.
#[derive(Default)]
pub(super) struct Catalogs(Mutex<HashMap<u32, (Instant, Option<Kinds>)>>);

impl Catalogs {
    fn lock(&self) -> MutexGuard<'_, HashMap<u32, (Instant, Option<Kinds>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is known of the `database`, unless that is old.
    pub(super) fn kinds(&self, database: &Database) -> Option<Kinds> {
        self.lock().get(&database.oid).filter(|it| it.0.elapsed() < 2 * RENEWED)?.1.clone()
    }

    /// Those of the `databases` that are to be looked at now: all new ones, and some of the others, the oldest first.
    fn due(&self, mut databases: Vec<Database>) -> Vec<Database> {
        let mut known = self.lock();
        let mut before = std::mem::take(&mut *known);
        known.extend(databases.iter().filter_map(|it| before.remove_entry(&it.oid)));
        let (new, renewed) =
            (databases.len() - known.len(), databases.len().div_ceil(RENEWAL_POLLS));
        let seen_at = |it: &Database| known.get(&it.oid).map(|it| it.0);
        databases.retain(|it| seen_at(it).is_none_or(|at| at.elapsed() >= RENEWED));
        databases.sort_by_key(seen_at);
        databases.truncate(new + renewed);
        databases
    }
}

impl Postgres {
    /// Keeps what is known of the databases up to date, with one session at a time. It never ends.
    pub async fn learn_catalogs(self) {
        loop {
            // Other checks report a server that does not answer.
            let _ = self.learn_due_catalogs().await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Looks at the databases that are new, and at some that were not looked at for long.
    ///
    /// # Errors
    /// If the server does not answer.
    pub async fn learn_due_catalogs(&self) -> Result<(), PostgresError> {
        const WHAT: &str = "say what a database uses";
        let databases = self.databases().await?;
        let databases = if databases.len() > FEW { databases } else { Vec::new() };
        for database in self.catalogs.due(databases) {
            let client = match self.connect_to(&database.name, self.options.query_timeout).await {
                Err(PostgresError::Connect(error)) if error.is_about_database() => None,
                // A database that is being copied lets the session wait, also after its client has left.
                Err(PostgresError::Connect(SessionError::TimedOut { .. })) => None,
                client => Some(client?),
            };
            let look = async {
                let rows = client?.query_typed(KINDS, &[]).await;
                row::read(WHAT, rows.ok()?.first()?).ok()
            };
            let kinds = tokio::time::timeout(self.options.query_timeout, look).await.ok().flatten();
            self.catalogs.lock().insert(database.oid, (Instant::now(), kinds));
        }
        Ok(())
    }
}
