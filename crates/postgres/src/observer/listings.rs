//! Tells without a session in a database whether it has got or lost a table or an index.
//!
//! Each of those is a file, also on a standby. A start of Postgres, a vacuum and temporary tables make and remove other files, so
//! the time of a directory only says when to list it again.

use std::{
    collections::{HashMap, HashSet},
    time::Instant,
};

use serde::Deserialize;
use tokio::time::timeout;
use tokio_postgres::types::Type;

use crate::observer::{Postgres, PostgresError};

/// So many databases are listed in one query.
const AT_ONCE: usize = 10;
/// Seconds until a database is listed again whose listing has failed twice, the second time alone.
const REST: u64 = 60;

/// The directories that have one for each database.
const PLACES: &str = "
    WITH places AS MATERIALIZED (
         SELECT 'base' AS path
          UNION ALL
         SELECT concat('pg_tblspc/', space, '/', version)
           FROM pg_ls_dir('pg_tblspc') AS space, pg_ls_dir('pg_tblspc/' || space, true, false) AS version
          WHERE space ~ '^[0-9]+$' AND starts_with(version, concat('PG_', current_setting('server_version_num')::int / 10000, '_')))";

/// A [`Stamp`] for each database.
const STAMPS: &str = "
    SELECT oid::bigint, floor(extract(epoch FROM now()))::bigint AS now,
           (SELECT extract(epoch FROM max((pg_stat_file(concat(path, '/', oid), true)).modification))::bigint
              FROM places) AS changed
      FROM pg_database";

/// The [`Names`] of the databases `$1`. An unlogged table has only its file `_init` on a standby.
const NAMES: &str = "
    SELECT (SELECT coalesce(sum(hashtext(path || file)), 0)
              FROM places, pg_ls_dir(concat(path, '/', oid), true, false) AS file
             WHERE ltrim(file, '0123456789') IN ('', '_init')) AS names
      FROM unnest($1) WITH ORDINALITY AS wanted (oid, place) ORDER BY place";

/// A hash of the names of a database's lasting files, in all tablespaces.
pub(super) type Names = i64;

/// The time of a database's directories, as seen at one moment.
#[derive(Debug, Clone, Copy, Deserialize)]
struct Stamp {
    oid: u32,
    /// The second in which they last got or lost any file.
    changed: Option<i64>,
    now: i64,
}

/// The last listing of a database.
#[derive(Debug, Clone, Copy)]
struct Listing {
    /// From before the listing.
    stamp: Stamp,
    /// `None` if it has failed.
    names: Option<Names>,
    /// The listing before it has failed.
    is_retry: bool,
}

impl Listing {
    /// Its names, if they still hold `now`. Another change in the second of the last one would not show.
    fn names(&self, now: &Stamp) -> Option<Names> {
        let Stamp { changed, now: then, .. } = self.stamp;
        self.names.filter(|_| changed == now.changed && Some(then) > changed)
    }
}

/// The last listing of each database, by its OID. Checks and the background task add to it at the same time.
#[derive(Default)]
pub(super) struct Listings(HashMap<u32, Listing>);

impl Listings {
    /// The names that still hold at these `stamps`, and the databases for each further query. It forgets all other databases.
    fn plan(&mut self, stamps: &[Stamp]) -> (HashMap<u32, Names>, Vec<Vec<Stamp>>) {
        let oids: HashSet<u32> = stamps.iter().map(|it| it.oid).collect();
        self.0.retain(|oid, _| oids.contains(oid));
        let (mut known, mut due, mut failed) = (HashMap::new(), Vec::new(), Vec::new());
        for &stamp in stamps {
            match self.0.get(&stamp.oid).map(|it| (it, it.names(&stamp))) {
                Some((_, Some(names))) => drop(known.insert(stamp.oid, names)),
                Some((last, None)) if last.names.is_none() => {
                    let rests = last.is_retry && last.stamp.now.abs_diff(stamp.now) < REST;
                    failed.extend((!rests).then_some(stamp));
                }
                _ => due.push(stamp),
            }
        }
        due.sort_by_key(|it| self.0.get(&it.oid).map(|it| it.stamp.now));
        // One with too many files must not keep others unknown.
        (known, failed.chunks(1).chain(due.chunks(AT_ONCE)).map(Vec::from).collect())
    }

    /// Notes the answer to one query. It is empty if the query has failed.
    fn note(&mut self, asked: &[Stamp], answer: &[Names]) {
        for (place, &stamp) in asked.iter().enumerate() {
            let last = self.0.get(&stamp.oid);
            // Another caller may have listed it meanwhile.
            if last.is_none_or(|it| it.names(&stamp).is_none()) {
                let had_failed =
                    |it: &Listing| it.names.is_none() && (it.is_retry || it.stamp.now != stamp.now);
                let is_retry = asked.len() == 1 && last.is_some_and(had_failed);
                let names = answer.get(place).copied();
                self.0.insert(stamp.oid, Listing { stamp, names, is_retry });
            }
        }
    }
}

impl Postgres {
    /// The names that the files of each database have now, by its OID. A database is missing if there was no time to list it.
    pub(super) async fn file_names(&self) -> Result<HashMap<u32, Names>, PostgresError> {
        let (begun, limit) = (Instant::now(), self.options.query_timeout / 4);
        let stamps: Vec<Stamp> =
            self.all("say which databases have changed", &format!("{PLACES}{STAMPS}"), &[]).await?;
        let (mut all, queries) = self.catalogs.listings().plan(&stamps);
        for asked in queries {
            let oids = Vec::from_iter(asked.iter().map(|it| it.oid));
            let (sql, parameters) = (format!("{PLACES}{NAMES}"), [(&oids as _, Type::OID_ARRAY)]);
            let listed = timeout(limit, self.all("list the files of databases", &sql, &parameters));
            let listed: Vec<Names> = listed.await.ok().and_then(Result::ok).unwrap_or_default();
            self.catalogs.listings().note(&asked, &listed);
            all.extend(oids.into_iter().zip(listed));
            if begun.elapsed() >= limit {
                break;
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamps(oids: &[u32], now: i64) -> Vec<Stamp> {
        oids.iter().map(|&oid| Stamp { oid, changed: Some(0), now }).collect()
    }

    /// Lists the databases that are due `now`. Each query for database 1 fails. Returns the queries.
    fn list(listings: &mut Listings, oids: &[u32], now: i64) -> Vec<Vec<u32>> {
        let queries = listings.plan(&stamps(oids, now)).1.into_iter().map(|asked| {
            let oids = Vec::from_iter(asked.iter().map(|it| it.oid));
            listings.note(&asked, &vec![7; if oids.contains(&1) { 0 } else { oids.len() }]);
            oids
        });
        queries.collect()
    }

    #[test]
    fn a_database_that_cannot_be_listed_is_tried_alone_and_then_rests() {
        for oids in [&[1, 2, 3][..], &[1]] {
            let listings = &mut Listings::default();
            assert_eq!(list(listings, oids, 1), [oids]);
            assert_eq!(list(listings, oids, 2), Vec::from_iter(oids.chunks(1)));
            let (known, queries) = listings.plan(&stamps(oids, 61));
            assert_eq!((known.len(), queries.len()), (oids.len() - 1, 0));
            assert_eq!(list(listings, oids, 62), [[1]]);
        }
    }

    #[test]
    fn two_callers_that_fail_together_count_as_one_failure() {
        let mut listings = Listings::default();
        listings.note(&stamps(&[2], 5), &[]);
        listings.note(&stamps(&[2], 5), &[]);
        assert_eq!(list(&mut listings, &[2], 6), [[2]]);
    }

    #[test]
    fn the_failure_of_one_caller_does_not_replace_the_listing_of_another() {
        let mut listings = Listings::default();
        listings.note(&stamps(&[2], 5), &[7]);
        listings.note(&stamps(&[2], 5), &[]);
        assert_eq!(listings.plan(&stamps(&[2], 6)).0, [(2, 7)].into());
    }
}
