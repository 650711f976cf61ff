//! Clients as applications are: they commit through app01 and remember each acknowledgement.
//!
//! Most commit one row at a time. One runs transactions of several prepared statements, as most libraries do.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant, UNIX_EPOCH},
};

use pgcm_system::{clock, span::millis};
use pgcm_testing::{
    eventually, eventually_within, hang_limit,
    ledger::{self, Entry, Failure, Ledger, Session, Writer, rows},
};
use tokio_postgres::{Client, Error, types::Type};

use super::cluster::{Cluster, RECOVERY, is_debian_12};

const RETRY: Duration = Duration::from_millis(50);
const LOGIN_EVERY: Duration = Duration::from_millis(100);
/// Between two transactions, as an application that does something with them.
const TRANSACTION_PAUSE: Duration = Duration::from_millis(10);
const POOL_PORT: u16 = 6432;
/// How the names of two kinds of clients end.
const TRANSACTOR: &str = "transaction";
const LOGINS: &str = "logins";

/// A commit that a client was told of.
#[derive(Debug)]
struct Acknowledged {
    id: String,
    at: Instant,
}

/// What the clients saw.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    acknowledged: Vec<Acknowledged>,
    /// Rows that one transaction wrote, or tried to: both are there, or none.
    pairs: Vec<[String; 2]>,
    pub(crate) logins: usize,
    pub(crate) errors: Vec<String>,
    /// How often a client got neither an answer nor an error.
    unanswered: usize,
    /// When the last error came.
    pub(crate) last_error: Option<Instant>,
    /// The client and the time of each failed attempt.
    failed: Vec<(String, Range<Instant>)>,
    pub(crate) longest_wait: Duration,
    /// When that wait ended, to find it in the logs of the nodes.
    pub(crate) longest_wait_ended_ms: u64,
    /// The longest wait of each committing client.
    pub(crate) longest_waits: Vec<Duration>,
    pub(crate) longest_login: Duration,
    /// Where the rows were written.
    databases: Vec<String>,
}

impl Seen {
    pub(crate) fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// How many of the failed attempts that are `early` came after an error of the same client.
    pub(crate) fn failed_retries(&self, early: impl Fn(&Range<Instant>) -> bool) -> usize {
        let early = Vec::from_iter(self.failed.iter().filter(|(_, attempt)| early(attempt)));
        early.len() - early.iter().map(|(client, _)| client).collect::<HashSet<_>>().len()
    }

    /// When each commit was acknowledged, in no order.
    pub(crate) fn commits(&self) -> Vec<Instant> {
        self.acknowledged.iter().map(|commit| commit.at).collect()
    }

    /// The longest time in which nobody got a commit through.
    pub(crate) fn longest_gap(&self) -> Duration {
        self.gap().map(|gap| gap.end - gap.start).unwrap_or_default()
    }

    /// From the last commit before that time to the first one after it.
    pub(crate) fn gap(&self) -> Option<Range<Instant>> {
        let mut at = self.commits();
        at.sort_unstable();
        at.windows(2).map(|pair| pair[0]..pair[1]).max_by_key(|gap| gap.end - gap.start)
    }

    /// How many acknowledged rows are not in the database.
    ///
    /// # Panics
    /// When only a part of a transaction is there, or no transaction was tried.
    pub(crate) async fn lost(&self, cluster: &Cluster) -> usize {
        let (address, mut answer) = (cluster.address("app01").await, Vec::new());
        for database in &self.databases {
            // Patroni may demote a primary, and promote it again, a while after it could not reach etcd.
            let read = eventually("the rows can be read", || async {
                let client = connect_to_database(&address, POOL_PORT, database).await?;
                client.simple_query("SELECT id FROM acknowledged").await
            });
            answer.extend(read.await);
        }
        let stored: HashSet<&str> = rows(&answer).filter_map(|row| row.get(0)).collect();
        let is_stored = |id: &String| stored.contains(id.as_str());
        let torn = self.pairs.iter().find(|[one, other]| is_stored(one) != is_stored(other));
        assert!(torn.is_none(), "a part of a transaction is missing: {torn:?}");
        self.acknowledged.iter().filter(|commit| !is_stored(&commit.id)).count()
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} commits, {} logins, {} errors, longest wait {} ms (until {}), nobody commits for {} ms",
            self.acknowledged.len(),
            self.logins,
            self.errors.len(),
            self.longest_wait.as_millis(),
            humantime::format_rfc3339_millis(
                UNIX_EPOCH + Duration::from_millis(self.longest_wait_ended_ms)
            ),
            self.longest_gap().as_millis()
        )
    }
}

/// The IDs of the rows that a commit has written. A login has none.
type Ids = Vec<String>;

pub(crate) struct Load {
    ledger: Ledger<Ids>,
    /// The names of the clients that commit one row at a time.
    committers: Vec<String>,
    /// The waits of earlier entries do not count.
    first_measured: AtomicUsize,
    databases: Vec<String>,
}

impl Load {
    /// Starts `count` clients that commit as fast as they can, one with transactions of prepared statements, and one
    /// that logs in again and again.
    pub(crate) async fn start(cluster: &Cluster, count: usize) -> Self {
        Self::start_paced(cluster, count, Duration::ZERO).await.with_transactions(cluster).await
    }

    /// Adds a client with transactions of prepared statements.
    pub(crate) async fn with_transactions(mut self, cluster: &Cluster) -> Self {
        let name = format!("{}-{TRANSACTOR}", clock::unix_ms());
        let writer =
            Writer { pause: TRANSACTION_PAUSE, ..writer(cluster, name, hang_limit()).await };
        self.ledger
            .add(writer, |session, name, number| Box::pin(transact(session, pair(name, number))));
        self
    }

    /// Starts `count` clients that begin a commit every `pace`, if the one before is done, and one
    /// that logs in again and again.
    pub(crate) async fn start_paced(cluster: &Cluster, count: usize, pace: Duration) -> Self {
        Self::start_impatient(cluster, count, pace, hang_limit()).await
    }

    /// The same, but a client that waits longer than `wait_limit` gives up and counts an error.
    pub(crate) async fn start_impatient(
        cluster: &Cluster,
        count: usize,
        pace: Duration,
        wait_limit: Duration,
    ) -> Self {
        Self::begin(cluster, &[], count, pace, wait_limit).await
    }

    /// As [`Self::start_paced`], but the clients are spread over `app` and these `others`.
    pub(crate) async fn start_in(
        cluster: &Cluster,
        others: &[&str],
        count: usize,
        pace: Duration,
    ) -> Self {
        Self::begin(cluster, others, count, pace, hang_limit()).await
    }

    async fn begin(
        cluster: &Cluster,
        others: &[&str],
        count: usize,
        pace: Duration,
        wait_limit: Duration,
    ) -> Self {
        let databases = Vec::from_iter(["app"].iter().chain(others).map(|it| (*it).to_owned()));
        let address = cluster.address("app01").await;
        for database in &databases {
            let setup = connect_to_database(&address, POOL_PORT, database).await.unwrap();
            let create = "CREATE TABLE IF NOT EXISTS acknowledged (id text PRIMARY KEY)";
            setup.simple_query(create).await.unwrap();
        }
        let (mut ledger, run) = (Ledger::default(), clock::unix_ms());
        let usual = writer(cluster, LOGINS.to_owned(), wait_limit).await;
        let committers = Vec::from_iter((0..count).map(|number| format!("{run}-{number}")));
        for (name, number) in committers.iter().cloned().zip(0..) {
            // Spread, so that they do not all come at once.
            let delay = pace * number / u32::try_from(count).unwrap();
            let conninfo =
                conninfo(&address, POOL_PORT, &databases[number as usize % databases.len()]);
            let writer = Writer { name, conninfo, pace, delay, ..usual.clone() };
            ledger.add(writer, |session, name, number| {
                Box::pin(insert(session, format!("{name}-{number}")))
            });
        }
        ledger.add(Writer { reconnects: true, pause: LOGIN_EVERY, ..usual }, |session, _, _| {
            Box::pin(async { session.client.simple_query("SELECT 1").await.map(|_| Ids::new()) })
        });
        Self { ledger, committers, first_measured: AtomicUsize::new(0), databases }
    }

    /// Waits for fresh commits, if need be until the cluster has recovered.
    pub(crate) async fn flows(&self) {
        // Commits acknowledged in the instant before count for what was, not for what is.
        tokio::time::sleep(RETRY).await;
        self.sees("clients commit", 50, Ids::len).await;
    }

    /// Waits for a login that has begun after this call.
    pub(crate) async fn logs_in(&self) {
        self.sees("a new client logs in", 2, |ids| ids.is_empty().into()).await;
    }

    /// Waits until the `count`s of new acknowledgements add up to `wanted`.
    async fn sees(&self, what: &str, wanted: usize, count: fn(&Ids) -> usize) {
        let from = self.ledger.entries().len();
        eventually_within(RECOVERY, what, || async {
            let fresh = &self.ledger.entries()[from..];
            let found: usize = fresh.iter().flat_map(|it| &it.outcome).map(count).sum();
            let state = || (found, "so far; last error", fresh.iter().rev().find_map(Entry::error));
            (found >= wanted).then_some(()).ok_or_else(state)
        })
        .await;
    }

    /// Waits until each client has committed, and forgets all waits so far: from now on none is about connecting.
    pub(crate) async fn every_client_commits(&self) {
        self.ledger.all_commit(RECOVERY, "once").await;
        self.first_measured.store(self.ledger.entries().len(), Relaxed);
    }

    /// Stops the clients, and prints what they saw after the label `what`.
    pub(crate) async fn stop_and_print(self, what: &str) -> Seen {
        let seen = self.stop().await;
        println!("{what}: {seen}");
        seen
    }

    /// The same, and asserts that no client got an error.
    pub(crate) async fn stop_without_errors(self, what: &str) -> Seen {
        let seen = self.stop_and_print(what).await;
        assert!(seen.errors.is_empty(), "{what}: {:?}", seen.errors);
        seen
    }

    pub(crate) async fn stop(self) -> Seen {
        let (mut seen, mut waits) = (Seen::default(), HashMap::new());
        for (index, entry) in self.ledger.stop().await.into_iter().enumerate() {
            let (name, at) = (&entry.writer.name, entry.ended);
            let is_measured = index >= self.first_measured.load(Relaxed);
            let waited = if is_measured { at - entry.begun } else { Duration::ZERO };
            waits.entry(name.clone()).and_modify(|it| *it = waited.max(*it)).or_insert(waited);
            if waited > seen.longest_wait {
                (seen.longest_wait, seen.longest_wait_ended_ms) =
                    (waited, clock::unix_ms() - millis(at.elapsed()));
            }
            seen.pairs.extend(name.ends_with(TRANSACTOR).then(|| pair(name, entry.number)));
            seen.errors.extend(entry.error());
            seen.unanswered += usize::from(matches!(entry.outcome, Err(Failure::NoAnswer(_))));
            match entry.outcome {
                Ok(ids) if ids.is_empty() => seen.logins += 1,
                Ok(ids) => {
                    seen.acknowledged.extend(ids.into_iter().map(|id| Acknowledged { id, at }))
                }
                Err(_) => {
                    seen.last_error = Some(at);
                    seen.failed.push((name.clone(), entry.begun..at));
                }
            }
        }
        let longest = |name: &str| waits.get(name).copied().unwrap_or_default();
        let longest_waits = self.committers.iter().map(|name| longest(name)).collect();
        Seen { longest_waits, longest_login: longest(LOGINS), databases: self.databases, ..seen }
    }
}

async fn writer(cluster: &Cluster, name: String, wait_limit: Duration) -> Writer {
    let conninfo = conninfo(&cluster.address("app01").await, POOL_PORT, "app");
    Writer { name, conninfo, retry: RETRY, wait_limit: Some(wait_limit), ..Writer::default() }
}

async fn insert(session: &Session, id: String) -> Result<Ids, Error> {
    session.client.simple_query(&format!("INSERT INTO acknowledged VALUES ('{id}')")).await?;
    Ok(vec![id])
}

fn pair(name: &str, number: u64) -> [String; 2] {
    ["a", "b"].map(|half| format!("{name}-{number}{half}"))
}

/// Writes both rows in one transaction. The statement is prepared once for each connection, where PgBouncer keeps it.
async fn transact(session: &mut Session, pair: [String; 2]) -> Result<Ids, Error> {
    const INSERT: &str = "INSERT INTO acknowledged VALUES ($1)";
    let Session { client, prepared } = session;
    if prepared.is_none() && pools_prepared_statements() {
        *prepared = Some(client.prepare_typed(INSERT, &[Type::TEXT]).await?);
    }
    let transaction = client.transaction().await?;
    for id in &pair {
        match prepared {
            Some(insert) => drop(transaction.execute(insert, &[id]).await?),
            None => drop(transaction.query_typed(INSERT, &[(id, Type::TEXT)]).await?),
        }
    }
    transaction.commit().await.map(|()| pair.into())
}

/// Whether PgBouncer keeps prepared statements for its clients: 1.21 and newer do, and Debian 12 has 1.18.
fn pools_prepared_statements() -> bool {
    !is_debian_12()
}

pub(crate) fn conninfo(address: &str, port: u16, database: &str) -> String {
    format!("host={address} port={port} user=app password=app dbname={database} connect_timeout=30")
}

pub(crate) async fn connect(cluster: &Cluster) -> Result<Client, Error> {
    connect_to_database(&cluster.address("app01").await, POOL_PORT, "app").await
}

pub(crate) async fn connect_to_database(
    address: &str,
    port: u16,
    database: &str,
) -> Result<Client, Error> {
    ledger::connect(&conninfo(address, port, database)).await
}
