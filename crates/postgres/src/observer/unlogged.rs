//! Tables that are empty after a failover.

use std::collections::HashMap;

use tokio_postgres::types::Type;

use crate::observer::{
    Postgres, PostgresError,
    databases::{Question, Survey},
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
        let mut known = self.catalogs.last_uses();
        let question = Question {
            what,
            sql: &filled(&format!("({TABLES}) AS tables")),
            kind: |it| (it.unlogged_names.len() < REMEMBERED).then(String::new),
            meaning: |_| None,
        };
        let survey = self.ask_databases(question).await?;
        // A database may have become known just before it would have been asked.
        known.extend(self.catalogs.last_uses());
        let tables: HashMap<&String, &String> =
            known.iter().flat_map(|it| it.unlogged_paths.iter().zip(&it.unlogged_names)).collect();
        // The encoding of this session's database may lack the letters of a name.
        let sql = filled("(SELECT path AS name, path FROM unnest($1) AS path) AS files");
        let paths = Vec::from_iter(tables.keys());
        let paths: Vec<String> = self.all(what, &sql, &[(&paths, Type::TEXT_ARRAY)]).await?;
        let found = paths.iter().filter_map(|it| tables.get(it).copied().cloned()).collect();
        Ok(survey.with(found))
    }
}
