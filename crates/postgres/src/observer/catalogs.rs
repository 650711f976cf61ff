//! Remembers what each database uses, so that a check need not open a session in each of a thousand.
//!
//! What a database uses changes rarely. What the machine has for it can change with each update of a package. So only the
//! former is remembered, and each check looks into one database of each kind anew.
//!
//! A new table or index is a new file, also on a standby. So the time of a database's directory shows, without a session there,
//! whether the last look still holds. But the file is there before its transaction commits, so a look counts only once the
//! transactions of that time have ended. Only a new extension may leave no trace.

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
/// A look that has failed is repeated after this long, and after twice as long each time that it fails again.
const REPEATED: Duration = Duration::from_secs(10);
/// How many known databases are looked at again in one poll, as a share of all: together in half of [`RENEWED`].
const RENEWAL_POLLS: usize = 60;
/// After so many changes in a row, a database shares that with the others.
const RESTLESS: u32 = 5;

/// A [`Change`] for each database. `age` counts up to the next transaction ID without taking one.
const CHANGES: &str = "
    WITH directories AS MATERIALIZED (
         SELECT 'base' AS path
          UNION ALL
         SELECT concat('pg_tblspc/', space, '/', version)
           FROM pg_ls_dir('pg_tblspc') AS space, pg_ls_dir('pg_tblspc/' || space, true, false) AS version
          WHERE space ~ '^[0-9]+$' AND starts_with(version, concat('PG_', current_setting('server_version_num')::int / 10000, '_')))
    SELECT oid::bigint, datname::text AS name,
           (SELECT extract(epoch FROM max((pg_stat_file(concat(path, '/', oid), true)).modification))::bigint
              FROM directories) AS changed,
           floor(extract(epoch FROM now()))::bigint AS now, extract(epoch FROM pg_postmaster_start_time())::bigint AS started,
           oldest AS oldest_xid, oldest + age((oldest % 4294967296)::text::xid) AS next_xid
      FROM pg_database, txid_snapshot_xmin(txid_current_snapshot()) AS oldest";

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
    #[serde(flatten)]
    seen: Change,
}

/// The state of a database's files at one moment.
#[derive(Debug, Clone, Copy, Deserialize)]
struct Change {
    oid: u32,
    /// The second in which it last got or lost a file, in any tablespace. Temporary tables count too.
    changed: Option<i64>,
    now: i64,
    /// When the server has started. That removes a cache file in each database.
    started: i64,
    /// The oldest transaction that is running, and the first that has not begun.
    oldest_xid: i64,
    next_xid: i64,
}

impl Change {
    /// Whether another change would show, because the second of the last one is over.
    fn is_past(&self) -> bool {
        Some(self.now) > self.changed
    }
}

/// The last look at a database.
struct Look {
    at: Instant,
    /// `None` if the look has failed.
    uses: Option<Arc<Uses>>,
    /// The transactions before this one may have made its newest files.
    horizon: i64,
    /// How many looks in a row have found a change soon after the one before.
    changes: u32,
    /// How many looks in a row have failed.
    failures: u32,
}

/// Why a database is looked at, the best reason first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Unknown,
    /// It is unknown too, but changes all the time, as with temporary tables.
    Restless,
    Old,
}

impl Look {
    fn new(uses: Option<Arc<Uses>>, before: Option<&Self>) -> Self {
        let seen = uses.as_ref().map(|it| it.seen);
        let same = before.zip(seen).filter(|(before, seen)| before.unchanged(seen).is_some());
        let horizon = same.map(|(before, _)| before.horizon).or(seen.map(|it| it.next_xid));
        let changes = before.zip(seen).and_then(|(before, seen)| {
            let gap = seen.changed?.abs_diff(before.uses.as_ref()?.seen.changed?);
            (gap < RENEWED.as_secs()).then(|| before.changes + u32::from(gap > 0))
        });
        Self {
            at: Instant::now(),
            failures: if uses.is_some() { 0 } else { before.map_or(0, |it| it.failures) + 1 },
            uses,
            horizon: horizon.unwrap_or(0),
            changes: changes.unwrap_or(0),
        }
    }

    fn unchanged(&self, now: &Change) -> Option<&Arc<Uses>> {
        self.uses.as_ref().filter(|it| it.seen.changed == now.changed && it.seen.is_past())
    }

    /// What the database uses `now`, if this look shows that.
    fn uses(&self, now: &Change) -> Option<Arc<Uses>> {
        let holds =
            |it: &&Arc<Uses>| it.seen.oldest_xid >= self.horizon && self.at.elapsed() < 2 * RENEWED;
        self.unchanged(now).filter(holds).cloned()
    }

    fn reason(&self, now: &Change) -> Option<Reason> {
        match self.uses.as_ref().map(|it| it.seen) {
            Some(seen) if seen.started != now.started => Some(Reason::Unknown),
            Some(seen) if seen.changed != now.changed => {
                Some(if self.changes < RESTLESS { Reason::Unknown } else { Reason::Restless })
            }
            Some(seen) if !seen.is_past() => Some(Reason::Unknown),
            Some(seen) if (seen.oldest_xid + 1..=now.oldest_xid).contains(&self.horizon) => {
                Some(Reason::Unknown)
            }
            _ => (self.at.elapsed() >= self.lifetime()).then_some(Reason::Old),
        }
    }

    /// After this time the database is looked at again, even if it has not changed.
    fn lifetime(&self) -> Duration {
        let Some(doublings) = self.failures.checked_sub(1) else { return RENEWED };
        RENEWED.min(REPEATED * 2_u32.saturating_pow(doublings))
    }
}

/// The last look at each database, by its OID.
#[derive(Default)]
pub(super) struct Catalogs(Mutex<HashMap<u32, Look>>);

impl Catalogs {
    /// What each database used at its last look, even if it has changed since.
    pub(super) fn last_uses(&self) -> Vec<Arc<Uses>> {
        self.lock().values().filter_map(|it| it.uses.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u32, Look>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those of the `databases` that are to be looked at now: all unknown ones, and some of the others.
    fn due(&self, databases: Vec<Database>, changes: &HashMap<u32, Change>) -> Vec<Database> {
        let mut known = self.lock();
        known.retain(|oid, _| changes.contains_key(oid));
        let others = databases.len().div_ceil(RENEWAL_POLLS);
        let with_reason = |it: Database| match (known.get(&it.oid), changes.get(&it.oid)?) {
            (None, _) => Some(((Reason::Unknown, None), it)),
            (Some(look), now) => Some(((look.reason(now)?, Some(look.at)), it)),
        };
        let mut due = Vec::from_iter(databases.into_iter().filter_map(with_reason));
        due.sort_by(|one, other| one.0.cmp(&other.0));
        let unknown = due.partition_point(|((reason, _), _)| *reason == Reason::Unknown);
        due.into_iter().take(unknown + others).map(|(_, it)| it).collect()
    }
}

impl Postgres {
    /// The databases that accept sessions and, if they are many, the state of their files.
    async fn changes(&self) -> Result<(Vec<Database>, HashMap<u32, Change>), PostgresError> {
        let databases = self.databases().await?;
        let changes: Vec<Change> = match databases.len() > FEW {
            true => self.all("say which databases have changed", CHANGES, &[]).await?,
            false => Vec::new(),
        };
        Ok((databases, changes.into_iter().map(|it| (it.oid, it)).collect()))
    }

    /// The databases that accept sessions, each with what it uses if that is known.
    pub(super) async fn known_databases(
        &self,
    ) -> Result<Vec<(Database, Option<Arc<Uses>>)>, PostgresError> {
        let (databases, changes) = self.changes().await?;
        let known = self.catalogs.lock();
        let uses = |oid| known.get(&oid)?.uses(changes.get(&oid)?);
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
                    changes.*
               FROM ({CHANGES}) AS changes WHERE name = current_database()"
        );
        let (databases, changes) = self.changes().await?;
        for database in self.catalogs.due(databases, &changes) {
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
            let mut known = self.catalogs.lock();
            let look = Look::new(uses, known.get(&database.oid));
            known.insert(database.oid, look);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_look_is_repeated_soon_and_then_less_and_less_often() {
        let looks = std::iter::successors(Some(Look::new(None, None)), |it| {
            Some(Look::new(None, Some(it)))
        });
        let seconds = Vec::from_iter(looks.take(100).map(|it| it.lifetime().as_secs()));
        assert_eq!(seconds[..7], [10, 20, 40, 80, 160, 320, 600]);
        assert_eq!(seconds[99], 600);
    }
}
