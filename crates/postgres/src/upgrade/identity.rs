//! Replica identities for the tables that have none. A publication makes UPDATE and DELETE fail on those.
//!
//! The database itself has the record of each change, from the same transaction. So the copy has it too.

use crate::upgrade::{Answer, NAME, Sql, survey::TABLES};

/// A change of one table's replica identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub table: String,
    statements: String,
}

impl Change {
    /// Returns false if others keep the table locked. They wait for a moment at most.
    pub async fn try_make(&self, sql: &Sql) -> Answer<bool> {
        Ok(sql.try_locking::<0>(&self.statements).await?.is_some())
    }
}

async fn changes(sql: &Sql, query: &str) -> Answer<Vec<Change>> {
    let rows = sql.rows(query).await?.into_iter();
    Ok(rows.map(|[table, statements]| Change { table, statements }).collect())
}

/// What the tables of this database still need. Install the guard first.
pub async fn needed(sql: &Sql) -> Answer<Vec<Change>> {
    let query = format!(
        "{TABLES} SELECT oid::regclass, format(
             'ALTER TABLE ONLY %1$s REPLICA IDENTITY %2$s;
              INSERT INTO {NAME}.identities VALUES (%1$L, %3$L, %4$L) ON CONFLICT (relation) DO UPDATE SET after = %4$L',
             oid::regclass, coalesce('USING INDEX ' || (SELECT quote_ident(relname) FROM pg_class c WHERE c.oid = index), 'FULL'),
             before, relreplident)
           FROM tables WHERE is_keyless ORDER BY oid"
    );
    changes(sql, &query).await
}

/// What puts the identities back, except where somebody has changed one since. Drop the publication first.
pub(super) async fn to_undo(sql: &Sql) -> Answer<Vec<Change>> {
    if !sql.finds(&format!("SELECT WHERE to_regclass('{NAME}.identities') IS NOT NULL")).await? {
        return Ok(Vec::new());
    }
    // An identity whose index was dropped has behaved like NOTHING.
    let query = format!(
        "SELECT relation, format('ALTER TABLE ONLY %1$s REPLICA IDENTITY %2$s; DELETE FROM {NAME}.identities WHERE relation = %1$L::regclass',
                                 relation, CASE before WHEN 'd' THEN 'DEFAULT' ELSE 'NOTHING' END)
           FROM {NAME}.identities JOIN pg_class ON oid = relation AND relreplident = after"
    );
    changes(sql, &query).await
}
