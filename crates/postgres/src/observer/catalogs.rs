//! Remembers what each database uses, so that a check need not open a session in each of a thousand.
//!
//! What a database uses changes rarely. What the machine has for it can change with each update of a package. So only the
//! former is remembered, and each check looks into one database of each kind anew.
//!
//! A new table or index is a new file, also on a standby. So the time of a database's directory shows, without a session there,
//! whether the last look still holds. Only a new extension may leave no such trace.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde::Deserialize;
use tokio::time::sleep;

use crate::{
    observer::{Postgres, PostgresError, databases::Database, row, unlogged},
    session::SessionError,
};

/// With so few databases, each check looks into all of them.
pub(super) const FEW: usize = 50;
/// Interval between two looks for new and changed databases.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A database is looked at again after this long, and counts as unknown after twice as long.
const RENEWED: Duration = Duration::from_secs(600);
/// How many known databases are looked at again in one poll, as a share of all: together in half of [`RENEWED`].
const RENEWAL_POLLS: usize = 60;

/// For each database, the second in which it last got or lost a file in any tablespace.
const CHANGES: &str = "
    WITH directories AS MATERIALIZED (
         SELECT 'base' AS path
          UNION ALL
         SELECT concat('pg_tblspc/', space, '/', version)
           FROM pg_ls_dir('pg_tblspc') AS space, pg_ls_dir('pg_tblspc/' || space, true, false) AS version
          WHERE space ~ '^[0-9]+$')
    SELECT oid::bigint, datname::text AS name,
           (SELECT extract(epoch FROM max((pg_stat_file(concat(path, '/', oid), true)).modification))::bigint
              FROM directories) AS changed
      FROM pg_database";

const KINDS: &str = "
    (SELECT hashtextextended(concat(array_agg(DISTINCT probin ORDER BY probin)), 0) FROM pg_proc WHERE probin IS NOT NULL)
    || ' ' || (SELECT hashtextextended(concat(array_agg(extname || extversion ORDER BY extname)), 0) FROM pg_extension) AS files,
    (SELECT hashtextextended(concat(array_agg(concat(collprovider, collname) ORDER BY collname)), 0)::text
       FROM pg_collation WHERE oid IN (SELECT unnest(indcollation) FROM pg_index)) AS collations";

/// What one database uses.
#[derive(Debug, Deserialize)]
pub(super) struct Uses {
    /// Equal in databases that need the same files.
    pub(super) files: String,
    /// Equal in databases whose indexes have the same collations.
    pub(super) collations: String,
    /// The names of its unlogged tables, and their files. At most [`unlogged::REMEMBERED`].
    pub(super) unlogged_names: Vec<String>,
    pub(super) unlogged_paths: Vec<String>,
    /// As in [`CHANGES`], and for how many seconds that has been so.
    changed: i64,
    quiet_s: u64,
}

#[derive(Deserialize)]
struct Change {
    oid: u32,
    changed: Option<i64>,
}

/// The last look at a database.
struct Look {
    at: Instant,
    /// `None` if the look has failed.
    uses: Option<Arc<Uses>>,
}

impl Look {
    /// What the database uses, unless it has `changed` since, or the look is old.
    fn uses(&self, changed: Option<i64>) -> Option<Arc<Uses>> {
        self.uses
            .clone()
            .filter(|it| Some(it.changed) == changed && self.at.elapsed() < 2 * RENEWED)
    }

    /// A file is there before its transaction commits. So looks follow a change, at intervals that double.
    fn is_due(&self) -> bool {
        let quiet = self.uses.as_ref().map_or(RENEWED, |it| Duration::from_secs(it.quiet_s));
        self.at.elapsed() >= quiet.min(RENEWED)
    }
}

/// The last look at each database, by its OID.
#[derive(Default)]
pub(super) struct Catalogs(Mutex<HashMap<u32, Look>>);

impl Catalogs {
    fn lock(&self) -> MutexGuard<'_, HashMap<u32, Look>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those of the `databases` that are to be looked at now: all new ones, and some of the others. Of those, the ones that have
    /// changed come first, and then the oldest.
    fn due(&self, mut databases: Vec<(Database, Option<Arc<Uses>>)>) -> Vec<Database> {
        let mut known = self.lock();
        let mut before = std::mem::take(&mut *known);
        known.extend(databases.iter().filter_map(|(it, _)| before.remove_entry(&it.oid)));
        let (new, renewed) =
            (databases.len() - known.len(), databases.len().div_ceil(RENEWAL_POLLS));
        databases.retain(|(it, uses)| {
            known
                .get(&it.oid)
                .is_none_or(|look| look.is_due() || look.uses.is_some() && uses.is_none())
        });
        databases
            .sort_by_key(|(it, uses)| known.get(&it.oid).map(|look| (uses.is_some(), look.at)));
        databases.into_iter().take(new + renewed).map(|(it, _)| it).collect()
    }
}

impl Postgres {
    /// The databases that accept sessions, each with what it uses if that is known.
    pub(super) async fn known_databases(
        &self,
    ) -> Result<Vec<(Database, Option<Arc<Uses>>)>, PostgresError> {
        let databases = self.databases().await?;
        let changes: Vec<Change> = match databases.len() > FEW {
            true => self.all("say which databases have changed", CHANGES, &[]).await?,
            false => Vec::new(),
        };
        let changes: HashMap<u32, Option<i64>> =
            changes.into_iter().map(|it| (it.oid, it.changed)).collect();
        let known = self.catalogs.lock();
        let uses = |oid| known.get(&oid)?.uses(*changes.get(&oid)?);
        Ok(databases.into_iter().map(|it| (it.clone(), uses(it.oid))).collect())
    }

    /// Keeps what is known of the databases up to date, with one session at a time. It never ends.
    pub async fn learn_catalogs(self) {
        loop {
            // Other checks report a server that does not answer.
            let _ = self.learn_due_catalogs().await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Looks at the databases that are new, and at some that have changed or were not looked at for long.
    ///
    /// # Errors
    /// If the server does not answer.
    pub async fn learn_due_catalogs(&self) -> Result<(), PostgresError> {
        const WHAT: &str = "say what a database uses";
        let (tables, limit) = (unlogged::TABLES, unlogged::REMEMBERED);
        let sql = format!(
            "WITH unlogged AS MATERIALIZED ({tables} LIMIT {limit})
             SELECT {KINDS}, ARRAY(SELECT name FROM unlogged) AS unlogged_names, ARRAY(SELECT path FROM unlogged) AS unlogged_paths,
                    changed, greatest(extract(epoch FROM now())::bigint - changed, 0) AS quiet_s
               FROM ({CHANGES}) AS changes WHERE name = current_database()"
        );
        let databases = self.known_databases().await?;
        let databases = if databases.len() > FEW { databases } else { Vec::new() };
        for database in self.catalogs.due(databases) {
            let client = match self.connect_to(&database.name, self.options.query_timeout).await {
                Err(PostgresError::Connect(error)) if error.is_about_database() => None,
                // A database that is being copied lets the session wait, also after its client has left.
                Err(PostgresError::Connect(SessionError::TimedOut { .. })) => None,
                client => Some(client?),
            };
            let look = async {
                let rows = client?.query_typed(&sql, &[]).await;
                row::read(WHAT, rows.ok()?.first()?).ok().map(Arc::new)
            };
            let uses = tokio::time::timeout(self.options.query_timeout, look).await.ok().flatten();
            self.catalogs.lock().insert(database.oid, Look { at: Instant::now(), uses });
        }
        Ok(())
    }
}
