//! The libraries by which databases sort text. If they differ between two nodes, an index that one has built is corrupt
//! for the other: <https://wiki.postgresql.org/wiki/Locale_data_changes>.

use crate::observer::{
    Postgres, PostgresError,
    databases::{Question, Survey},
    row::names,
};

/// A database names its locale by any spelling, such as `en_US.UTF-8` for `en_US.utf8`. The locale `C` has no version.
/// The provider `b` is Postgres itself.
pub(crate) const COLLATIONS: &str = "
    SELECT DISTINCT CASE c.collprovider WHEN 'i' THEN 'ICU ' ELSE 'libc ' END
                    || pg_collation_actual_version(c.oid) AS name
      FROM (SELECT DISTINCT datcollate, to_jsonb(d) ->> 'datlocprovider' AS provider FROM pg_database d WHERE datallowconn) d
      JOIN pg_collation c
        ON CASE WHEN provider = 'i' THEN c.collname = 'und-x-icu'
                ELSE c.collprovider = 'c'
                     AND lower(replace(c.collcollate, '-', '')) = lower(replace(d.datcollate, '-', '')) END
     WHERE provider IS DISTINCT FROM 'b'
       AND pg_collation_actual_version(c.oid) IS NOT NULL";

/// Columns and indexes can have another collation than their database. ICU has hundreds, and needs time to open each
/// one: so this first finds those that indexes use.
pub(crate) const OF_INDEXES: &str = "
    WITH used AS MATERIALIZED (
         SELECT oid, collprovider FROM pg_collation
          WHERE collprovider IN ('c', 'i') AND oid IN (SELECT unnest(indcollation) FROM pg_index))
    SELECT DISTINCT CASE collprovider WHEN 'i' THEN 'ICU ' ELSE 'libc ' END
                    || pg_collation_actual_version(oid) AS name
      FROM used
     WHERE pg_collation_actual_version(oid) IS NOT NULL";

impl Postgres {
    /// The versions that the databases of this server and their indexes use here, such as `libc 2.41`, in order.
    pub async fn collations(&self) -> Result<Survey, PostgresError> {
        const WHAT: &str = "report how it sorts text";
        let of_databases = names(WHAT, &self.query(WHAT, COLLATIONS, &[]).await?)?;
        let question = Question {
            what: WHAT,
            sql: OF_INDEXES,
            kind: |it| Some(it.collations.clone()),
            meaning: |_| None,
        };
        Ok(self.ask_databases(question).await?.with(of_databases))
    }
}
