//! Clients as applications are: they commit through app01 and remember each acknowledgement.
//!
//! Most commit one row at a time. One runs transactions of several prepared statements, as most libraries do.

use std::{
    collections::HashSet,
    fmt,
    ops::Range,
    sync::{Arc, Mutex},
    time::{Duration, Instant, UNIX_EPOCH},
};

use pgcm_system::clock;
use pgcm_testing::{eventually, eventually_within, hang_limit};
use tokio::{sync::watch, task::JoinHandle};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, Statement, types::Type};

use super::cluster::{Cluster, RECOVERY};

const RETRY: Duration = Duration::from_millis(50);
const LOGIN_EVERY: Duration = Duration::from_millis(100);
/// How the error of a client begins that has lost its patience.
const GAVE_UP: &str = "no answer";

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
    /// When the last of them came.
    pub(crate) last_error: Option<Instant>,
    pub(crate) longest_wait: Duration,
    /// When that wait ended, to find it in the logs of the nodes.
    longest_wait_ended_ms: u64,
    /// The longest wait of each committing client.
    pub(crate) longest_waits: Vec<Duration>,
    pub(crate) longest_login: Duration,
}

impl Seen {
    fn note(&mut self, begun: Instant, outcome: Result<(), String>, good: impl FnOnce(&mut Self)) {
        let waited = begun.elapsed();
        if waited > self.longest_wait {
            (self.longest_wait, self.longest_wait_ended_ms) = (waited, clock::unix_ms());
        }
        match outcome {
            Ok(()) => good(self),
            Err(error) => {
                self.errors.push(error);
                self.last_error = Some(Instant::now());
            }
        }
    }

    /// How often a client got neither an answer nor an error.
    pub(crate) fn unanswered(&self) -> usize {
        self.errors.iter().filter(|error| error.starts_with(GAVE_UP)).count()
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
        // Patroni may demote a primary, and promote it again, a while after it could not reach etcd.
        let rows = eventually("the rows can be read", || async {
            connect(cluster).await?.simple_query("SELECT id FROM acknowledged").await
        });
        let rows = rows.await;
        let stored: HashSet<&str> = rows.iter().filter_map(first_column).collect();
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

pub(crate) struct Load {
    seen: Arc<Mutex<Seen>>,
    stop: watch::Sender<bool>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts `count` clients that commit as fast as they can, one with transactions of prepared statements, and one
    /// that logs in again and again.
    pub(crate) async fn start(cluster: &Cluster, count: usize) -> Self {
        Self::start_paced(cluster, count, Duration::ZERO).await.with_transactions(cluster).await
    }

    /// Adds a client with transactions of prepared statements.
    pub(crate) async fn with_transactions(mut self, cluster: &Cluster) -> Self {
        let client = Transactor {
            address: cluster.address("app01").await,
            name: format!("{}-transaction", clock::unix_ms()),
            session: None,
        };
        self.clients.push(tokio::spawn(client.run(self.seen.clone(), self.stop.subscribe())));
        self
    }

    /// Starts `count` clients that begin a commit every `pace`, if the one before is done, and one
    /// that logs in again and again.
    pub(crate) async fn start_paced(cluster: &Cluster, count: usize, pace: Duration) -> Self {
        Self::start_impatient(cluster, count, pace, hang_limit()).await
    }

    /// The same, but a client that waits longer than `patience` gives up and counts an error.
    pub(crate) async fn start_impatient(
        cluster: &Cluster,
        count: usize,
        pace: Duration,
        wait_limit: Duration,
    ) -> Self {
        let setup = connect(cluster).await.unwrap();
        setup
            .simple_query("CREATE TABLE IF NOT EXISTS acknowledged (id text PRIMARY KEY)")
            .await
            .unwrap();
        let longest_waits = vec![Duration::ZERO; count];
        let seen = Arc::new(Mutex::new(Seen { longest_waits, ..Seen::default() }));
        let (stop, stopped) = watch::channel(false);
        let address = cluster.address("app01").await;
        let run = clock::unix_ms();
        let mut clients = Vec::new();
        let every = pace / u32::try_from(count.max(1)).unwrap();
        for number in 0..count {
            let client = Committer {
                number,
                address: address.clone(),
                name: format!("{run}-{number}"),
                pace,
                wait_limit,
                // Spread, so that they do not all come at once.
                first: every * u32::try_from(number).unwrap(),
            };
            clients.push(tokio::spawn(client.run(seen.clone(), stopped.clone())));
        }
        clients.push(tokio::spawn(logins(address, wait_limit, seen.clone(), stopped)));
        Self { seen, stop, clients }
    }

    /// Waits for fresh commits, if need be until the cluster has recovered.
    pub(crate) async fn flows(&self) {
        // Commits acknowledged in the instant before count for what was, not for what is.
        tokio::time::sleep(RETRY).await;
        let before = self.seen.lock().unwrap().acknowledged.len();
        self.sees("clients commit", |seen| seen.acknowledged.len() >= before + 50).await;
    }

    /// Waits for a login that has begun after this call.
    pub(crate) async fn logs_in(&self) {
        let before = self.seen.lock().unwrap().logins;
        self.sees("a new client logs in", |seen| seen.logins >= before + 2).await;
    }

    async fn sees(&self, what: &str, is_true: impl Fn(&Seen) -> bool) {
        eventually_within(RECOVERY, what, || async {
            let seen = self.seen.lock().unwrap();
            // Cheap: the clients share this thread, and sorting all commits for the message would delay them.
            let state =
                || (seen.acknowledged.len(), "commits; last error", seen.errors.last().cloned());
            is_true(&seen).then_some(()).ok_or_else(state)
        })
        .await;
    }

    /// Waits until each client has committed, and forgets all waits so far: from now on none is about connecting.
    pub(crate) async fn every_client_commits(&self) {
        self.sees("every client commits", |seen| !seen.longest_waits.contains(&Duration::ZERO))
            .await;
        let mut seen = self.seen.lock().unwrap();
        seen.longest_waits.fill(Duration::ZERO);
        (seen.longest_wait, seen.longest_login) = (Duration::ZERO, Duration::ZERO);
    }

    pub(crate) async fn stop(self) -> Seen {
        self.stop.send(true).unwrap();
        for client in self.clients {
            client.await.unwrap();
        }
        std::mem::take(&mut *self.seen.lock().unwrap())
    }
}

/// A client that commits one row after the other.
struct Committer {
    number: usize,
    address: String,
    name: String,
    pace: Duration,
    wait_limit: Duration,
    first: Duration,
}

impl Committer {
    async fn run(self, seen: Arc<Mutex<Seen>>, stopped: watch::Receiver<bool>) {
        tokio::time::sleep(self.first).await;
        let mut client = None;
        let mut number = 0_u64;
        while !*stopped.borrow() {
            number += 1;
            let id = format!("{}-{number}", self.name);
            let begun = Instant::now();
            let committed =
                within(self.wait_limit, "commit", commit(&mut client, &self.address, &id)).await;
            let failed = committed.is_err();
            let at = Instant::now();
            {
                let mut seen = seen.lock().unwrap();
                let longest = &mut seen.longest_waits[self.number];
                *longest = (*longest).max(at - begun);
                seen.note(begun, committed, |seen| {
                    seen.acknowledged.push(Acknowledged { id, at });
                });
            }
            if failed {
                client = None;
                tokio::time::sleep(RETRY).await;
            }
            tokio::time::sleep(self.pace.saturating_sub(begun.elapsed())).await;
        }
    }
}

/// A client whose transactions have several statements, prepared once for each connection.
struct Transactor {
    address: String,
    name: String,
    /// With the prepared statement, where PgBouncer keeps one for longer than a transaction.
    session: Option<(Client, Option<Statement>)>,
}

impl Transactor {
    /// Between two transactions, as an application that does something with them.
    const PACE: Duration = Duration::from_millis(10);

    async fn run(mut self, seen: Arc<Mutex<Seen>>, stopped: watch::Receiver<bool>) {
        let mut number = 0_u64;
        while !*stopped.borrow() {
            number += 1;
            let pair = ["a", "b"].map(|half| format!("{}-{number}{half}", self.name));
            seen.lock().unwrap().pairs.push(pair.clone());
            let begun = Instant::now();
            let committed = within(hang_limit(), "transaction", self.commit(&pair)).await;
            if committed.is_err() {
                self.session = None;
                tokio::time::sleep(RETRY).await;
            }
            let at = Instant::now();
            seen.lock().unwrap().note(begun, committed, |seen| {
                seen.acknowledged.extend(pair.map(|id| Acknowledged { id, at }));
            });
            tokio::time::sleep(Self::PACE).await;
        }
    }

    async fn commit(&mut self, pair: &[String; 2]) -> Result<(), tokio_postgres::Error> {
        const INSERT: &str = "INSERT INTO acknowledged VALUES ($1)";
        if self.session.is_none() {
            let client = connect_to(&self.address).await?;
            let insert = match pools_prepared_statements() {
                true => Some(client.prepare_typed(INSERT, &[Type::TEXT]).await?),
                false => None,
            };
            self.session = Some((client, insert));
        }
        let (client, insert) = self.session.as_mut().unwrap();
        let transaction = client.transaction().await?;
        for id in pair {
            match insert {
                Some(insert) => drop(transaction.execute(insert, &[id]).await?),
                None => drop(transaction.query_typed(INSERT, &[(id, Type::TEXT)]).await?),
            }
        }
        transaction.commit().await
    }
}

/// Whether PgBouncer keeps prepared statements for its clients: 1.21 and newer do, and Debian 12 has 1.18.
fn pools_prepared_statements() -> bool {
    std::env::var("PGCM_DEBIAN").as_deref() != Ok("bookworm")
}

/// Awaits `work`, at most `patience`.
async fn within<T>(
    wait_limit: Duration,
    what: &str,
    work: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<(), String> {
    match tokio::time::timeout(wait_limit, work).await {
        Ok(done) => done.map(drop).map_err(|error| format!("{what}: {error:?}")),
        Err(_) => Err(format!("{GAVE_UP} to a {what} within {wait_limit:?}")),
    }
}

async fn commit(
    client: &mut Option<Client>,
    address: &str,
    id: &str,
) -> Result<(), tokio_postgres::Error> {
    if client.is_none() {
        *client = Some(connect_to(address).await?);
    }
    let insert = format!("INSERT INTO acknowledged VALUES ('{id}')");
    client.as_ref().unwrap().simple_query(&insert).await.map(drop)
}

async fn logins(
    address: String,
    wait_limit: Duration,
    seen: Arc<Mutex<Seen>>,
    stopped: watch::Receiver<bool>,
) {
    while !*stopped.borrow() {
        let begun = Instant::now();
        let work = async { connect_to(&address).await?.simple_query("SELECT 1").await };
        let served = within(wait_limit, "login", work).await;
        {
            let mut seen = seen.lock().unwrap();
            seen.longest_login = seen.longest_login.max(begun.elapsed());
            seen.note(begun, served, |seen| seen.logins += 1);
        }
        tokio::time::sleep(LOGIN_EVERY).await;
    }
}

pub(super) async fn connect(cluster: &Cluster) -> Result<Client, tokio_postgres::Error> {
    connect_to(&cluster.address("app01").await).await
}

async fn connect_to(address: &str) -> Result<Client, tokio_postgres::Error> {
    connect_to_port(address, 6432).await
}

pub(super) async fn connect_to_port(
    address: &str,
    port: u16,
) -> Result<Client, tokio_postgres::Error> {
    connect_to_database(address, port, "app").await
}

pub(crate) async fn connect_to_database(
    address: &str,
    port: u16,
    database: &str,
) -> Result<Client, tokio_postgres::Error> {
    let conninfo = format!(
        "host={address} port={port} user=app password=app dbname={database} connect_timeout=30"
    );
    let (client, connection) = tokio_postgres::connect(&conninfo, NoTls).await?;
    tokio::spawn(async move {
        // The client reports what broke.
        let _ = connection.await;
    });
    Ok(client)
}

pub(super) fn first_column(message: &SimpleQueryMessage) -> Option<&str> {
    match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    }
}
