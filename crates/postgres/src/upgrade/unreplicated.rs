//! Materialized views and unlogged tables. Replication leaves them out, so in the passive cluster they become stale.

use crate::upgrade::{Answer, QUOTED_NAME, Sql, literal};

/// A materialized view of the cluster that clients use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub name: String,
    quoted: String,
    is_populated: bool,
    /// That of its owner, because its functions may need it.
    search_path: String,
}

/// Those of this database, each after the views that it reads.
pub async fn views(sql: &Sql) -> Answer<Vec<View>> {
    let query = format!(
        r#"WITH RECURSIVE below (view, id) AS (
               SELECT oid, oid FROM pg_class WHERE relkind = 'm'
               UNION SELECT view, refobjid FROM below JOIN pg_rewrite r ON ev_class = id
                 JOIN pg_depend ON (classid, objid, refclassid) = (r.tableoid, r.oid, 'pg_class'::regclass))
           SELECT oid::regclass, {QUOTED_NAME}, relispopulated, coalesce((
                      SELECT option_value FROM pg_db_role_setting, pg_options_to_table(setconfig)
                       WHERE option_name = 'search_path' AND setrole IN (0, relowner)
                         AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                       ORDER BY setrole DESC, setdatabase DESC LIMIT 1), '"$user", public')
             FROM pg_class JOIN (SELECT view, count(*) FROM below GROUP BY view) AS depths ON view = oid ORDER BY count, oid"#
    );
    let read = |[name, quoted, populated, search_path]: [String; 4]| View {
        name,
        quoted,
        is_populated: populated == "t",
        search_path,
    };
    Ok(sql.rows(&query).await?.into_iter().map(read).collect())
}

/// Refreshes the `view` in the other cluster. Postgres runs its query as its owner.
pub async fn refresh(target: &Sql, view: &View) -> Answer<()> {
    let (path, data) = (literal(&view.search_path), if view.is_populated { "" } else { "NO" });
    target
        .run(&format!(
            "SELECT set_config('search_path', {path}, true); REFRESH MATERIALIZED VIEW {} WITH {data} DATA",
            view.quoted
        ))
        .await
}

/// Empties the unlogged tables of this database, as a crash would. Does nothing unless the database is fenced.
pub async fn empty_unlogged(sql: &Sql) -> Answer<()> {
    let all = "SELECT 'ONLY ' || oid::regclass FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'
                  AND (SELECT datconnlimit = 0 FROM pg_database WHERE datname = current_database())";
    match sql.column(all).await?.as_slice() {
        [] => Ok(()),
        tables => sql.run(&format!("TRUNCATE {}", tables.join(", "))).await,
    }
}
