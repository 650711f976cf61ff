//! Tells without a session in a database whether it has got or lost a table or an index.
//!
//! Each of those is a file, also on a standby. A start of Postgres, a vacuum and temporary tables make and remove other files, so
//! the time of a directory only says when to list it again.

use std::{collections::HashMap, time::Instant};

use serde::Deserialize;
use tokio::time::timeout;
use tokio_postgres::types::Type;

use crate::observer::{Postgres, PostgresError};

/// So many databases are listed in one query.
const AT_ONCE: usize = 10;
/// Seconds until a database is listed again whose listing has failed also when it was alone.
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
pub(super) struct Listing {
    /// From before the listing.
    stamp: Stamp,
    /// `None` if it has failed.
    names: Option<Names>,
    was_alone: bool,
}

impl Listing {
    /// Its names, if they still hold `now`. Another change in the second of the last one would not show.
    fn names(&self, now: &Stamp) -> Option<Names> {
        let Stamp { changed, now: then, .. } = self.stamp;
        self.names.filter(|_| changed == now.changed && Some(then) > changed)
    }
}

impl Postgres {
    /// The names that the files of each database have now, by its OID. A database is missing if there was no time to list it.
    pub(super) async fn file_names(&self) -> Result<HashMap<u32, Names>, PostgresError> {
        let (begun, limit) = (Instant::now(), self.options.query_timeout / 4);
        let stamps: Vec<Stamp> =
            self.all("say which databases have changed", &format!("{PLACES}{STAMPS}"), &[]).await?;
        let mut listings = self.catalogs.listings().clone();
        let (mut all, mut due, mut failed) = (HashMap::new(), Vec::new(), Vec::new());
        for &stamp in &stamps {
            match listings.get(&stamp.oid).map(|it| (it, it.names(&stamp))) {
                Some((_, Some(names))) => drop(all.insert(stamp.oid, names)),
                Some((last, None)) if last.names.is_none() => {
                    let rests = last.was_alone && last.stamp.now.abs_diff(stamp.now) < REST;
                    failed.extend((!rests).then_some(stamp));
                }
                _ => due.push(stamp),
            }
        }
        due.sort_by_key(|it| listings.get(&it.oid).map(|it| it.stamp.now));
        // One with too many files must not keep others unknown.
        for some in failed.chunks(1).chain(due.chunks(AT_ONCE)) {
            let oids = Vec::from_iter(some.iter().map(|it| it.oid));
            let (sql, parameters) = (format!("{PLACES}{NAMES}"), [(&oids as _, Type::OID_ARRAY)]);
            let listed = timeout(limit, self.all("list the files of databases", &sql, &parameters));
            let listed: Vec<Names> = listed.await.ok().and_then(Result::ok).unwrap_or_default();
            for (place, &stamp) in some.iter().enumerate() {
                let names = listed.get(place).copied();
                listings.insert(stamp.oid, Listing { stamp, names, was_alone: some.len() == 1 });
                all.extend(names.map(|it| (stamp.oid, it)));
            }
            if begun.elapsed() >= limit {
                break;
            }
        }
        let kept = stamps.iter().filter_map(|it| listings.remove_entry(&it.oid));
        *self.catalogs.listings() = kept.collect();
        Ok(all)
    }
}
