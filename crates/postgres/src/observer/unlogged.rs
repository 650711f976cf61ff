//! Tables that are empty after a failover.

use tokio_postgres::types::Type;

use crate::observer::{
    Postgres, PostgresError,
    databases::{Question, Survey},
    row::names,
};

/// The unlogged tables of a database, with their files. An unlogged sequence starts again, which matters unless it belongs to an
/// unlogged table.
pub(super) const TABLES: &str = "
    SELECT concat(current_database(), '.', oid::regclass, CASE relkind WHEN 'S' THEN ' (a sequence)' END) AS name,
           pg_relation_filepath(oid) AS path
      FROM pg_class AS own
     WHERE relpersistence = 'u' AND relkind IN ('r', 'S')
       AND NOT EXISTS (SELECT FROM pg_depend JOIN pg_class AS owner ON owner.oid = refobjid
                        WHERE own.relkind = 'S' AND classid = 'pg_class'::regclass AND objid = own.oid
                          AND refclassid = classid AND owner.relpersistence = 'u')";

/// So many unlogged tables of each database are remembered. A database with more needs a session.
pub(super) const REMEMBERED: usize = 50;

/// The first `tables` with rows. It goes by the size of the file, because `pg_relation_size` waits for locks.
fn filled(tables: &str) -> String {
    format!(
        "SELECT name FROM {tables} WHERE (pg_stat_file(path, true)).size > 0 ORDER BY name LIMIT 10"
    )
}

impl Postgres {
    /// Some of the unlogged tables that are not empty, such as `shop.public.cart`.
    pub async fn unlogged_tables(&self) -> Result<Survey, PostgresError> {
        let what = "list its unlogged tables";
        let (mut tables, mut paths) = (Vec::new(), Vec::new());
        for uses in self.known_databases().await?.into_iter().filter_map(|(_, uses)| uses) {
            tables.extend_from_slice(&uses.unlogged_names);
            paths.extend_from_slice(&uses.unlogged_paths);
        }
        let sql = filled("unnest($1, $2) AS tables (name, path)");
        let known = self
            .query(what, &sql, &[(&tables, Type::TEXT_ARRAY), (&paths, Type::TEXT_ARRAY)])
            .await?;
        let question = Question {
            what,
            sql: &filled(&format!("({TABLES}) AS tables")),
            kind: |it| (it.unlogged_names.len() < REMEMBERED).then(String::new),
            meaning: |_| None,
        };
        Ok(self.ask_databases(question).await?.with(names(what, &known)?))
    }
}
