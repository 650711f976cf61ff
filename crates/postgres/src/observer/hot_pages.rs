//! The pages that a primary uses most, and a standby that reads them before its promotion.
//!
//! This calls functions of extensions as a superuser. They are often in a schema of the application, whose owner could put
//! another function in their place. So each must be the extension's own C function, and cannot be replaced between that test
//! and its call.

use std::{collections::HashSet, time::Duration};

use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::{Client, types::Type};

use crate::{
    fast_path::FastPath,
    observer::{Postgres, PostgresError, databases::Database, refused, row},
};

/// The function `$2` of the extension `$1`, if that is the code of its library and only a superuser can change it.
///
/// The name comes from the row of the schema, which can be locked. A cast would take it from a cache.
const MEMBER: &str = "
    SELECT p.oid::bigint, format('%I.%I', n.nspname, p.proname) AS name
      FROM pg_extension e
      JOIN pg_depend d ON (d.refclassid, d.refobjid, d.deptype) = ('pg_extension'::regclass, e.oid, 'e')
      JOIN pg_proc p ON (d.classid, d.objid) = ('pg_proc'::regclass, p.oid)
      JOIN pg_namespace n ON n.oid = p.pronamespace
     WHERE e.extname = $1 AND p.proname = $2 AND p.prosrc = $2 AND p.probin IN ($1, '$libdir/' || $1)
       AND p.prolang = (SELECT oid FROM pg_language WHERE lanname = 'c')
       AND (SELECT bool_and(rolsuper) FROM pg_roles WHERE oid IN (p.proowner, e.extowner))";

/// The result has the first columns of the view `pg_buffercache`, which all its versions have.
///
/// It leaves a tenth of the buffers to the standby's own work. The number of ranges keeps the answer below 3 MB.
const RANGES: &str = "
    WITH hot AS (
         SELECT * FROM FUNCTION() AS page(id int, node oid, tablespace oid, database oid, fork int2, number int8,
                                          is_dirty bool, uses int2, pins int4)
          WHERE database <> 0 AND fork IN (0, 2) AND uses > 0
          ORDER BY uses DESC LIMIT (SELECT setting::bigint * 9 / 10 FROM pg_settings WHERE name = 'shared_buffers')),
    ranges AS (
         SELECT database, tablespace, node, fork, min(number) AS first, max(number) AS last, sum(uses) AS uses
           FROM (SELECT *, number - row_number() OVER (PARTITION BY database, tablespace, node, fork ORDER BY number) AS run
                   FROM hot) AS numbered
          GROUP BY database, tablespace, node, fork, run ORDER BY uses DESC LIMIT 100000)
    SELECT database, tablespace, node, fork::int::oid, array_agg(bound::oid ORDER BY first, bound)
      FROM ranges, unnest(ARRAY[first, last]) AS bound
     GROUP BY database, tablespace, node, fork ORDER BY sum(uses)::float / sum(last - first + 1) DESC";

const IN_USE: &str = "
    SELECT DISTINCT datid::bigint FROM pg_stat_activity
     WHERE backend_type = 'client backend' AND datid IS NOT NULL AND application_name <> 'pgcm supervise'";

/// NULL for a file that is gone, or that belongs to an unlogged table.
const RELATIONS: &str = "
    SELECT (SELECT oid FROM pg_class WHERE oid = pg_filenode_relation(tablespace, node) AND relpersistence = 'p')
      FROM unnest($1, $2) WITH ORDINALITY AS file(tablespace, node, place) ORDER BY place";

/// In how many databases `pg_buffercache` is looked for. It shows the buffers of all of them.
const SEARCHED: usize = 10;
/// `pg_buffercache` lists about so many buffers in a second, and needs memory for all. A list that would be late is not begun.
const BUFFERS_PER_SECOND: u128 = 500_000;
/// One call reads no more pages, because the replay of WAL may have to wait for it.
const PAGES_OF_A_CALL: u32 = 1_024;
/// The names of the forks, by their number.
const FORKS: [&str; 3] = ["main", "fsm", "vm"];

/// A database that has sessions or hot pages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HotDatabase {
    pub oid: u32,
    /// The hottest first.
    pub files: Vec<HotFile>,
}

/// The hot pages in one fork of a table or an index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HotFile {
    pub tablespace: u32,
    pub node: u32,
    pub fork: u32,
    /// The first and the last page of each range.
    pub ranges: Vec<u32>,
}

/// A function that has passed [`MEMBER`].
#[derive(Deserialize)]
struct Member {
    oid: u32,
    name: String,
}

impl Postgres {
    /// The databases of this primary that have sessions. With `pg_buffercache`, and if that answers within `limit`, they have
    /// their hot pages.
    pub async fn hot_pages(&self, limit: Duration) -> Result<Vec<HotDatabase>, PostgresError> {
        let until = Instant::now() + limit * 9 / 10;
        let in_use: Vec<u32> = self.all("list the databases in use", IN_USE, &[]).await?;
        let mut databases = self.databases().await?;
        databases.sort_by_key(|it| (it.name != self.options.database, !in_use.contains(&it.oid)));
        let search = async {
            for database in databases.iter().take(SEARCHED) {
                let left = until.saturating_duration_since(Instant::now());
                if let Ok(Some(files)) = self.hot_files(&database.name, left).await {
                    return files;
                }
            }
            Vec::new()
        };
        let mut all =
            Vec::from_iter(in_use.into_iter().map(|oid| HotDatabase { oid, files: Vec::new() }));
        for (oid, file) in timeout_at(until, search).await.unwrap_or_default() {
            match all.iter_mut().find(|it| it.oid == oid) {
                Some(database) => database.files.push(file),
                None => all.push(HotDatabase { oid, files: vec![file] }),
            }
        }
        Ok(all)
    }

    /// The hot files of all databases, each with the OID of its own. `None` if this `database` lacks `pg_buffercache`, or
    /// if the `limit` is too short for it.
    async fn hot_files(
        &self,
        database: &str,
        limit: Duration,
    ) -> Result<Option<Vec<(u32, HotFile)>>, PostgresError> {
        let failed = |source| refused("list its buffers", source);
        let client = self.connect_to(database, limit).await?;
        // The lock keeps the owner from giving the name of the schema to another one. The session's end releases it.
        client.batch_execute("BEGIN").await.map_err(failed)?;
        let buffers = limit.as_millis() * BUFFERS_PER_SECOND / 1_000;
        let locked = format!(
            "{MEMBER} AND (SELECT setting::bigint FROM pg_settings WHERE name = 'shared_buffers') <= {buffers}
             FOR SHARE OF n NOWAIT"
        );
        let Some(Member { name, .. }) =
            member(&client, &locked, ["pg_buffercache", "pg_buffercache_pages"]).await?
        else {
            return Ok(None);
        };
        let rows =
            client.query_typed(&RANGES.replace("FUNCTION", &name), &[]).await.map_err(failed)?;
        let file = |row: &tokio_postgres::Row| {
            let (tablespace, node, fork) = (row.try_get(1)?, row.try_get(2)?, row.try_get(3)?);
            Ok((row.try_get(0)?, HotFile { tablespace, node, fork, ranges: row.try_get(4)? }))
        };
        rows.iter().map(file).collect::<Result<_, _>>().map(Some).map_err(failed)
    }

    /// Logs in to each of the `hot` databases, which leaves files that make the next login shorter. Reads their pages where
    /// they have `pg_prewarm`. Stops after `limit`, and returns how many pages it has read.
    pub async fn warm(&self, hot: &[HotDatabase], limit: Duration) -> Result<u64, PostgresError> {
        let (begun, databases, mut pages) = (Instant::now(), self.databases().await?, 0);
        let find = |oid: u32| databases.iter().find(|it| it.oid == oid);
        let hot = Vec::from_iter(hot.iter().filter_map(|it| Some((find(it.oid)?, &it.files))));
        // The logins come first, because their catalogs would take the place of hotter pages.
        let mut lacking = HashSet::new();
        let log_in = async {
            for (database, _) in &hot {
                if self.prewarm_in(database).await.is_none() {
                    lacking.insert(database.oid);
                }
            }
        };
        let _ = timeout_at(begun + limit / 2, log_in).await;
        let read = async {
            for (database, files) in &hot {
                if !files.is_empty() && !lacking.contains(&database.oid) {
                    // The other databases may work.
                    let _ = self.warm_database(database, files, &mut pages).await;
                }
            }
        };
        let _ = timeout_at(begun + limit, read).await;
        Ok(pages)
    }

    /// A session in the `database`, and its function `pg_prewarm`, if it has that.
    async fn prewarm_in(&self, database: &Database) -> Option<(Client, Member)> {
        let client = self.connect_to(&database.name, self.options.query_timeout).await.ok()?;
        let prewarm = member(&client, MEMBER, ["pg_prewarm", "pg_prewarm"]).await.ok()??;
        Some((client, prewarm))
    }

    /// Reads these `files` of one `database`, and adds their number to `pages`.
    async fn warm_database(
        &self,
        database: &Database,
        files: &[HotFile],
        pages: &mut u64,
    ) -> Option<()> {
        let (limit, (client, prewarm)) =
            (self.options.query_timeout, self.prewarm_in(database).await?);
        let (tablespaces, nodes): (Vec<u32>, Vec<u32>) =
            files.iter().map(|it| (it.tablespace, it.node)).unzip();
        let rows = client
            .query_typed(RELATIONS, &[(&tablespaces, Type::OID_ARRAY), (&nodes, Type::OID_ARRAY)])
            .await
            .ok()?;
        // A standby cannot lock the schema, so the function is called by its OID.
        let socket = self.is_here().then(|| self.socket())?;
        let mut session =
            FastPath::open(&socket, &self.options.user, &database.name, limit).await.ok()?;
        for (file, row) in files.iter().zip(rows) {
            let (Ok(Some(relation)), Some(fork)) =
                (row.try_get::<_, Option<u32>>(0), FORKS.get(file.fork as usize))
            else {
                continue;
            };
            for (first, last) in calls(&file.ranges) {
                let arguments =
                    [&*relation.to_string(), "buffer", fork, &first.to_string(), &last.to_string()];
                // The table has become shorter, or is locked.
                let Some(count) = session.call(prewarm.oid, &arguments).await.ok()? else { break };
                *pages += count.parse().unwrap_or(0);
            }
        }
        Some(())
    }
}

/// The function that `sql` finds by these `names` of its extension and its own.
async fn member(
    client: &Client,
    sql: &str,
    names: [&str; 2],
) -> Result<Option<Member>, PostgresError> {
    const WHAT: &str = "look for an extension";
    let rows = client.query_typed(sql, &[(&names[0], Type::TEXT), (&names[1], Type::TEXT)]).await;
    rows.map_err(|source| refused(WHAT, source))?.first().map(|it| row::read(WHAT, it)).transpose()
}

/// The first and the last page of each call that reads these `ranges`.
fn calls(ranges: &[u32]) -> impl Iterator<Item = (u32, u32)> {
    ranges.as_chunks().0.iter().flat_map(|&[first, last]| {
        let starts = (first..=last).step_by(PAGES_OF_A_CALL as usize);
        starts.map(move |start| (start, last.min(start.saturating_add(PAGES_OF_A_CALL - 1))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_range_is_read_in_several_calls_and_nonsense_in_none() {
        let calls = Vec::from_iter(calls(&[3, 3, 10, 2_100, 9, 8, 7]));
        assert_eq!(calls, [(3, 3), (10, 1_033), (1_034, 2_057), (2_058, 2_100)]);
    }
}
