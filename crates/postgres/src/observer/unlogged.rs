//! Tables that are empty after a failover.

use crate::observer::{
    Postgres, PostgresError,
    databases::{Question, Survey},
};

/// The size of the file, because `pg_relation_size` waits for locks. An unlogged sequence starts again, which matters
/// unless it belongs to an unlogged table.
const UNLOGGED: &str = "
    SELECT concat(current_database(), '.', oid::regclass, CASE relkind WHEN 'S' THEN ' (a sequence)' END) AS name
      FROM pg_class AS own
     WHERE relpersistence = 'u' AND relkind IN ('r', 'S')
       AND (pg_stat_file(pg_relation_filepath(oid), true)).size > 0
       AND NOT EXISTS (SELECT FROM pg_depend JOIN pg_class AS owner ON owner.oid = refobjid
                        WHERE own.relkind = 'S' AND classid = 'pg_class'::regclass AND objid = own.oid
                          AND refclassid = classid AND owner.relpersistence = 'u')
     ORDER BY name LIMIT 10";

impl Postgres {
    /// Unlogged tables that are not empty, such as `shop.public.cart`: up to ten of each database that is asked.
    pub async fn unlogged_tables(&self) -> Result<Survey, PostgresError> {
        let what = "list its unlogged tables";
        self.ask_databases(Question {
            what,
            sql: UNLOGGED,
            kind: |it| it.unlogged,
            meaning: |_| None,
        })
        .await
    }
}
