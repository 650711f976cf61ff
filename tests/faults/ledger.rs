//! Clients that append to their own sequences and remember each acknowledgement.
//!
//! Most of them write through app01's PgBouncer, as applications do. One of these uses transactions of
//! several prepared statements. In addition, one client for each node writes directly to that node's
//! Postgres. It shows what a primary accepts after no client should reach it.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use pgcm_testing::ledger::{self, Entry, Session, Writer, rows};
use tokio_postgres::{
    Error, SimpleQueryRow,
    types::{ToSql, Type},
};

use crate::{
    docker::{
        cluster::{Cluster, NODES},
        load::{connect, conninfo},
        pods,
        state::retry,
    },
    verdict::{Acknowledgement, Key, Write},
};

/// Interval between two commits of one client. It is short enough to show a stall of a few hundredths of a
/// second.
const PACE: Duration = Duration::from_millis(15);
const RETRY: Duration = Duration::from_millis(100);
/// An application without its own time limits.
const PATIENT: Duration = Duration::from_secs(30);
/// An application that gives up, connects again and repeats.
const IMPATIENT: Duration = Duration::from_secs(5);
const POOL_PORT: u16 = 6432;
const POSTGRES_PORT: u16 = 5432;

pub(crate) struct Ledger {
    writes: ledger::Ledger<Acknowledgement>,
    clock: Instant,
}

impl Ledger {
    /// Starts the clients of one round. Times count from `clock`. `name` distinguishes the writers of this
    /// round from all others.
    ///
    /// # Errors
    /// If the table cannot be created.
    pub(crate) async fn start(
        cluster: &Cluster,
        clock: Instant,
        name: &str,
    ) -> Result<Self, String> {
        let pool = cluster.address("app01").await;
        let table = "CREATE TABLE IF NOT EXISTS ledger (writer text, number bigint, PRIMARY KEY (writer, number))";
        let made = async { connect(cluster).await?.simple_query(table).await };
        made.await.map_err(|error| format!("cannot make the table: {error:?}"))?;
        let writer = |writer: &str, host: &str, port, wait_limit| Writer {
            name: format!("{name}-{writer}"),
            conninfo: conninfo(host, port, "app") + " connect_timeout=5",
            bypasses: port != POOL_PORT,
            pause: PACE,
            retry: RETRY,
            wait_limit: Some(wait_limit),
            ..Writer::default()
        };
        let mut writers = vec![
            writer("patient1", &pool, POOL_PORT, PATIENT),
            writer("patient2", &pool, POOL_PORT, PATIENT),
            writer("impatient1", &pool, POOL_PORT, IMPATIENT),
            writer("impatient2", &pool, POOL_PORT, IMPATIENT),
            Writer { reconnects: true, ..writer("restless", &pool, POOL_PORT, IMPATIENT) },
        ];
        for node in NODES {
            let address = match pods::host_name(node) {
                Some(name) => name,
                None => cluster.address(node).await,
            };
            writers.push(writer(&format!("past-{node}"), &address, POSTGRES_PORT, IMPATIENT));
        }
        let mut writes = ledger::Ledger::default();
        for writer in writers {
            writes.add(writer, |session, name, number| Box::pin(insert(session, name, number)));
        }
        let prepares = writer("prepares", &pool, POOL_PORT, IMPATIENT);
        writes.add(prepares, |session, name, number| Box::pin(transact(session, name, number)));
        Ok(Self { writes, clock })
    }

    /// Waits at most `limit` until commits that began after the call are acknowledged through the pool.
    ///
    /// # Errors
    /// If there were none.
    pub(crate) async fn flows(&self, limit: Duration) -> Result<(), String> {
        let from = self.clock.elapsed();
        let look = || async { (self.commits_since(from) >= 20).then_some(()).ok_or(()) };
        let flows = retry(limit, Duration::from_millis(20), look).await;
        flows.map_err(|()| format!("no commits get through within {limit:?}"))
    }

    /// Waits until there has been no acknowledgement for a while, and then one again. Waits at most `limit`,
    /// because there may be no stall.
    pub(crate) async fn stalls_and_flows(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let mut last = (self.commits_since(Duration::ZERO), Instant::now());
        let mut stalled = false;
        while Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let commits = self.commits_since(Duration::ZERO);
            if commits > last.0 {
                if stalled {
                    return;
                }
                last = (commits, Instant::now());
            } else if last.1.elapsed() > Duration::from_millis(1_000) {
                stalled = true;
            }
        }
    }

    fn commits_since(&self, from: Duration) -> usize {
        let (writes, from) = (self.writes.entries(), self.clock + from);
        let fresh = writes.iter().rev().take_while(|write| write.ended >= from);
        fresh.filter(|it| !it.writer.bypasses && it.begun >= from && it.outcome.is_ok()).count()
    }

    /// Stops the clients. The result of commits that are still open stays unknown.
    pub(crate) async fn stop(self) -> Vec<Write> {
        let write = |Entry { writer, number, begun, ended, outcome }| Write {
            key: (writer.name.clone(), number),
            pooled: !writer.bypasses,
            begun: begun - self.clock,
            ended: ended - self.clock,
            acknowledged: outcome.ok(),
        };
        self.writes.abandon().await.into_iter().map(write).collect()
    }
}

/// Returns the rows of all writers whose names begin with `name`.
///
/// # Errors
/// If no primary answers within `limit`.
pub(crate) async fn stored(
    cluster: &Cluster,
    name: &str,
    limit: Duration,
) -> Result<HashSet<Key>, String> {
    let query = format!("SELECT writer, number FROM ledger WHERE starts_with(writer, '{name}-')");
    let attempt = || async {
        let read = async { connect(cluster).await?.simple_query(&query).await };
        match tokio::time::timeout(PATIENT, read).await {
            Ok(answer) => answer.map_err(|error| format!("{error:?}")),
            Err(_) => Err(format!("no answer within {PATIENT:?}")),
        }
    };
    let answer = retry(limit, RETRY, attempt).await;
    let answer = answer.map_err(|why| format!("the table cannot be read: {why}"))?;
    Ok(rows(&answer).filter_map(key).collect())
}

fn key(row: &SimpleQueryRow) -> Option<Key> {
    Some((row.get(0)?.to_owned(), row.get(1)?.parse().ok()?))
}

async fn insert(session: &Session, writer: &str, number: u64) -> Result<Acknowledgement, Error> {
    let insert = format!(
        "INSERT INTO ledger VALUES ('{writer}', {number}) RETURNING
            (SELECT coalesce(max(number), 0) FROM ledger WHERE writer = '{writer}'),
            host(inet_server_addr()), pg_walfile_name(pg_current_wal_lsn())"
    );
    // The answer is complete only after the commit.
    let answer = session.client.simple_query(&insert).await?;
    Ok(rows(&answer).find_map(acknowledgement).unwrap())
}

/// Like [`insert`], but with the extended protocol: two prepared statements in one transaction.
async fn transact(
    session: &mut Session,
    writer: &str,
    number: u64,
) -> Result<Acknowledgement, Error> {
    let transaction = session.client.transaction().await?;
    let look = "SELECT coalesce(max(number), 0), host(inet_server_addr()),
        pg_walfile_name(pg_current_wal_lsn()) FROM ledger WHERE writer = $1";
    let before = transaction.query_typed_one(look, &[(&writer, Type::TEXT)]).await?;
    let row = [(&writer as &(dyn ToSql + Sync), Type::TEXT), (&(number as i64), Type::INT8)];
    transaction.query_typed("INSERT INTO ledger VALUES ($1, $2)", &row).await?;
    transaction.commit().await?;
    let saw: i64 = before.get(0);
    Ok(Acknowledgement {
        saw: saw.unsigned_abs(),
        node: before.get(1),
        timeline: u32::from_str_radix(&before.get::<_, String>(2)[..8], 16).unwrap(),
    })
}

fn acknowledgement(row: &SimpleQueryRow) -> Option<Acknowledgement> {
    Some(Acknowledgement {
        saw: row.get(0)?.parse().ok()?,
        node: row.get(1)?.to_owned(),
        timeline: u32::from_str_radix(row.get(2)?.get(..8)?, 16).ok()?,
    })
}
