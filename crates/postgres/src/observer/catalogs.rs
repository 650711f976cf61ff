//! Remembers what each database uses, so that a check need not open a session in each of a thousand.
//!
//! What a database uses changes rarely. What the machine has for it can change with each update of a package. So only the
//! former is remembered, and each check looks into one database of each kind anew.
//!
//! The [names of its files](super::listings) show whether the last look at a database still holds. But a file is there before
//! its transaction commits, so a look counts only once the transactions of that time have ended. Only a new extension may
//! leave no trace.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde::Deserialize;
use tokio::time::sleep;

use crate::{
    observer::{
        Postgres, PostgresError,
        databases::Database,
        listings::{Listings, Names},
        row, unlogged,
    },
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
/// After so many changes, a database waits for its turn among the renewals.
const RESTLESS: u32 = 5;

/// The [`Xids`]. `age` counts up to the next transaction ID without taking one.
const XIDS: &str = "
    SELECT oldest AS oldest_xid, oldest + age((oldest % 4294967296)::text::xid) AS next_xid
      FROM txid_snapshot_xmin(txid_current_snapshot()) AS oldest";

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
    seen: Xids,
}

/// The oldest transaction that is running, and the first that has not begun.
#[derive(Debug, Clone, Copy, Deserialize)]
struct Xids {
    oldest_xid: i64,
    next_xid: i64,
}

/// The last look at a database.
struct Look {
    at: Instant,
    /// Those of its files before the look.
    names: Names,
    /// `None` if the look has failed.
    uses: Option<Arc<Uses>>,
    /// The transactions before this one may have made its newest files.
    horizon: i64,
    /// How many looks have found other files. A gap of [`RENEWED`] resets it.
    changes: u32,
    /// How many looks in a row have failed.
    failures: u32,
}

/// Why a database is looked at, the best reason first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Unknown,
    /// Its last look is long ago, or it changes all the time, as with TRUNCATE. These take turns.
    Old,
}

impl Look {
    fn new(names: Names, uses: Option<Arc<Uses>>, before: Option<&Self>) -> Self {
        let same = before.filter(|it| it.names == names && it.uses.is_some());
        let horizon = same.map(|it| it.horizon).or(uses.as_ref().map(|it| it.seen.next_xid));
        let recent = before.filter(|it| it.at.elapsed() < RENEWED);
        Self {
            at: Instant::now(),
            names,
            failures: if uses.is_some() { 0 } else { before.map_or(0, |it| it.failures) + 1 },
            uses,
            horizon: horizon.unwrap_or(0),
            changes: recent.map_or(0, |it| it.changes + u32::from(it.names != names)),
        }
    }

    /// What the database uses while its files have these `names`, if this look shows that.
    fn uses(&self, names: Names) -> Option<Arc<Uses>> {
        let holds = self.names == names && self.at.elapsed() < 2 * RENEWED;
        self.uses.clone().filter(|it| holds && it.seen.oldest_xid >= self.horizon)
    }

    fn reason(&self, names: Names, now: Xids) -> Option<Reason> {
        match self.uses.as_ref().map(|it| it.seen) {
            Some(_) if self.names != names => {
                Some(if self.changes < RESTLESS { Reason::Unknown } else { Reason::Old })
            }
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

/// What is known of each database, by its OID.
#[derive(Default)]
pub(super) struct Catalogs {
    looks: Mutex<HashMap<u32, Look>>,
    listings: Mutex<Listings>,
}

impl Catalogs {
    /// What each database used at its last look, even if it has changed since.
    pub(super) fn last_uses(&self) -> Vec<Arc<Uses>> {
        self.lock().values().filter_map(|it| it.uses.clone()).collect()
    }

    pub(super) fn listings(&self) -> MutexGuard<'_, Listings> {
        self.listings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u32, Look>> {
        self.looks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those of the `databases` that are to be looked at `now`: all unknown ones, and some of the others.
    fn due(&self, databases: Vec<Listed>, now: Xids) -> Vec<(Database, Names)> {
        let known = self.lock();
        let others = databases.len().div_ceil(RENEWAL_POLLS);
        let with_reason = |(it, names): Listed| match (known.get(&it.oid), names?) {
            (None, names) => Some(((Reason::Unknown, None), (it, names))),
            (Some(look), names) => Some(((look.reason(names, now)?, Some(look.at)), (it, names))),
        };
        let mut due = Vec::from_iter(databases.into_iter().filter_map(with_reason));
        due.sort_by(|one, other| one.0.cmp(&other.0));
        let unknown = due.partition_point(|((reason, _), _)| *reason == Reason::Unknown);
        due.into_iter().take(unknown + others).map(|(_, it)| it).collect()
    }
}

/// A database, with the names of its files if those are known.
type Listed = (Database, Option<Names>);

impl Postgres {
    /// The databases that accept sessions. Their files are listed only if they are many. It forgets the other ones.
    async fn listed_databases(&self) -> Result<Vec<Listed>, PostgresError> {
        let databases = self.databases().await?;
        let is_many = databases.len() > FEW;
        let oids: HashSet<u32> = databases.iter().map(|it| it.oid).collect();
        self.catalogs.lock().retain(|oid, _| is_many && oids.contains(oid));
        let mut names = if is_many { self.file_names().await? } else { HashMap::new() };
        Ok(databases.into_iter().map(|it| (it.clone(), names.remove(&it.oid))).collect())
    }

    /// The databases that accept sessions, each with what it uses if that is known.
    pub(super) async fn known_databases(
        &self,
    ) -> Result<Vec<(Database, Option<Arc<Uses>>)>, PostgresError> {
        let databases = self.listed_databases().await?;
        let known = self.catalogs.lock();
        let uses = |oid, names: Option<Names>| known.get(&oid)?.uses(names?);
        Ok(databases.into_iter().map(|(it, names)| (it.clone(), uses(it.oid, names))).collect())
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
                    xids.*
               FROM ({XIDS}) AS xids"
        );
        let databases = self.listed_databases().await?;
        if databases.len() <= FEW {
            return Ok(());
        }
        let now = self.one("say which transactions run", XIDS).await?;
        for (database, names) in self.catalogs.due(databases, now) {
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
            let look = Look::new(names, uses, known.get(&database.oid));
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
        let looks = std::iter::successors(Some(Look::new(0, None, None)), |it| {
            Some(Look::new(0, None, Some(it)))
        });
        let seconds = Vec::from_iter(looks.take(100).map(|it| it.lifetime().as_secs()));
        assert_eq!(seconds[..7], [10, 20, 40, 80, 160, 320, 600]);
        assert_eq!(seconds[99], 600);
    }
}
