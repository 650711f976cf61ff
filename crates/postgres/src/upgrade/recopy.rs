//! Copies one table to the passive cluster again, while replication goes on for all others.
//!
//! It ends as Postgres' own first copy of a table does: the subscription skips that table's changes up to a position.
//! Postgres' copy would need a further slot and worker, and Patroni drops slots that it does not know.

use std::{pin::pin, time::Duration};

use futures_util::{SinkExt, StreamExt};

use crate::{
    lsn::Lsn,
    upgrade::{
        Answer, Sql,
        link::{self, OWN},
        literal,
        rows::{self, Table},
    },
};

/// Locks the `table` of the `target` against replication, in a transaction that [`copy`] ends.
pub async fn hold(target: &Sql, table: &Table) -> Answer<()> {
    target.run(&format!("BEGIN; LOCK ONLY {} IN EXCLUSIVE MODE", table.quoted)).await
}

/// Takes a snapshot of the `source`, and returns the position before which all commits that it sees of `table` lie. Writers
/// of the table wait for a moment. `None` if they keep it locked.
pub async fn try_snapshot(source: &Sql, table: &Table) -> Answer<Option<Lsn>> {
    let table = &table.quoted;
    let statements = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK ONLY {table} IN ACCESS SHARE MODE;
         SAVEPOINT unlocked; LOCK ONLY {table} IN SHARE MODE; SELECT pg_current_wal_insert_lsn(); ROLLBACK TO unlocked"
    );
    let rows = source.try_locking(&statements).await?;
    rows.and_then(|mut it| it.pop()).map(|[position]| source.parse(&position)).transpose()
}

/// Replaces the rows of `table` by those of the snapshot at `position`, and commits. Returns how many there are.
///
/// The functions of its constraints and indexes run as a superuser.
pub async fn copy(
    source: &mut Sql,
    target: &mut Sql,
    table: &Table,
    position: Lsn,
    limit: Duration,
) -> Answer<u64> {
    tokio::try_join!(rows::begin(source, limit), rows::begin(target, limit))?;
    let table = &table.quoted;
    target.run(&format!("DELETE FROM ONLY {table}")).await?;
    let copied = async {
        let lines =
            source.client.copy_out(&format!("COPY {table} TO STDOUT {}", rows::AS_IT_IS)).await?;
        let mut sink = pin!(
            target.client.copy_in(&format!("COPY {table} FROM STDIN {}", rows::AS_IT_IS)).await?
        );
        let mut lines = pin!(lines);
        while let Some(line) = lines.next().await {
            sink.feed(line?).await?;
        }
        sink.finish().await
    };
    let count = target.within(copied).await?;
    // A crash of the source must not take back what the copy has.
    source.run("COMMIT").await?;
    link::seal(source).await?;
    // A worker remembers that the table was ready. The next one waits for the lock before it looks.
    let skip = format!(
        "UPDATE pg_subscription_rel SET srsubstate = 's', srsublsn = '{position}'
          WHERE srrelid = {}::regclass AND srsubid = (SELECT oid FROM {OWN}) RETURNING 1",
        literal(table)
    );
    target.value::<u32>(&skip).await?;
    let workers = format!(
        "SELECT pid FROM pg_stat_subscription WHERE subid = (SELECT oid FROM {OWN}) AND pid IS NOT NULL"
    );
    for pid in target.column(&workers).await? {
        target.run(&format!("SELECT pg_terminate_backend({})", target.parse::<i32>(&pid)?)).await?;
    }
    target.run("COMMIT").await.map(|()| count)
}
