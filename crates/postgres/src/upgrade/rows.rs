//! Checksums of tables, which are the same in two versions of Postgres.

use std::{
    hash::{DefaultHasher, Hasher},
    pin::pin,
    time::Duration,
};

use futures_util::TryStreamExt;

use crate::upgrade::{Answer, NAME, QUOTED_NAME, Sql, literal};

/// With this option of `COPY`, Postgres converts nothing, so text need not be valid in another encoding.
pub(super) const AS_IT_IS: &str = "(ENCODING 'SQL_ASCII')";

/// From now on `sql` sees the rows of this moment.
pub async fn freeze(sql: &Sql) -> Answer<()> {
    sql.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1").await
}

/// Call this after [`freeze`]. Each [`digest`] may then take up to `limit`.
pub async fn begin(sql: &mut Sql, limit: Duration) -> Answer<()> {
    sql.allow(limit).await?;
    // The text of a value must not depend on the server.
    sql.run(
        "SET TimeZone = 'UTC'; SET extra_float_digits = 3; SET bytea_output = hex; SET lc_monetary = 'C';
         SAVEPOINT unlocked",
    )
    .await
}

/// The first transaction ID that no transaction has ended with. `None` while an earlier one is open.
pub async fn next_transaction(sql: &Sql) -> Answer<Option<u64>> {
    let next = "SELECT pg_snapshot_xmax(s) FROM pg_current_snapshot() s WHERE pg_snapshot_xmin(s) = pg_snapshot_xmax(s)";
    sql.column(next).await?.first().map(|text| sql.parse(text)).transpose()
}

/// A table that replication keeps equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// For people.
    pub name: String,
    /// For statements.
    pub(super) quoted: String,
    /// An estimate.
    pub size_bytes: u64,
}

pub async fn tables(sql: &Sql) -> Answer<Vec<Table>> {
    having(sql, "true").await
}

/// Those that have this `name`, with or without their schema, or are partitions of such a table.
pub async fn named(sql: &Sql, name: &str) -> Answer<Vec<Table>> {
    let condition = format!(
        "oid IN (SELECT coalesce(relid, c.oid) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                   LEFT JOIN pg_partition_tree(c.oid) ON true
                  WHERE {} IN (relname::text, nspname || '.' || relname, c.oid::regclass::text))",
        literal(name)
    );
    having(sql, &condition).await
}

async fn having(sql: &Sql, condition: &str) -> Answer<Vec<Table>> {
    let all = format!(
        "SELECT oid::regclass, {QUOTED_NAME}, (relpages + 1::int8) * current_setting('block_size')::int FROM pg_class
          WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384 AND {condition}
            AND relnamespace NOT IN ('{NAME}'::regnamespace, 'information_schema'::regnamespace) ORDER BY oid"
    );
    let read = |[name, quoted, size]: [String; 3]| {
        Ok(Table { name, quoted, size_bytes: sql.parse(&size)? })
    };
    sql.rows(&all).await?.into_iter().map(read).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    pub rows: u64,
    /// The sum of a hash of each row.
    pub sum: u64,
    /// The table has a new file since [`freeze`]. After a `TRUNCATE` the snapshot no longer sees its rows.
    pub is_replaced: bool,
}

/// Call [`begin`] first. The table is locked only during this call. Generated columns are left out.
///
/// The rows come by `COPY`, because that has no plan. To plan a query, Postgres calls functions in the expressions of the
/// table's indexes and statistics, and the owner of the table would get a superuser's rights.
pub async fn digest(sql: &Sql, table: &Table) -> Answer<Digest> {
    let table = &table.quoted;
    let copied = async {
        let copy = format!("COPY {table} TO STDOUT {AS_IT_IS}");
        let mut lines = pin!(sql.client.copy_out(&copy).await?);
        let (mut rows, mut sum) = (0, 0_u64);
        // Postgres sends each row in a message of its own.
        while let Some(line) = lines.try_next().await? {
            let mut hasher = DefaultHasher::new();
            hasher.write(&line);
            (rows, sum) = (rows + 1, sum.wrapping_add(hasher.finish()));
        }
        Ok((rows, sum))
    };
    let (rows, sum) = sql.within(copied).await?;
    let is_replaced = sql
        .finds(&format!(
            "SELECT FROM pg_class WHERE oid = {}::regclass AND relfilenode <> pg_relation_filenode(oid);
             ROLLBACK TO unlocked",
            literal(table)
        ))
        .await?;
    Ok(Digest { rows, sum, is_replaced })
}
