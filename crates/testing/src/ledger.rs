//! Clients that commit again and again, and a ledger of what each was told.

use std::{
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage, SimpleQueryRow, Statement};

use crate::{ends, eventually_within};

/// How one client behaves. After an error it connects again.
#[derive(Debug, Clone, Default)]
pub struct Writer {
    pub name: String,
    pub conninfo: String,
    /// It goes past PgBouncer, so its errors are expected.
    pub bypasses: bool,
    /// It opens a new connection for each commit.
    pub reconnects: bool,
    /// The wait before its first commit.
    pub delay: Duration,
    /// The least time from the beginning of one commit to that of the next.
    pub pace: Duration,
    /// The least wait after a commit.
    pub pause: Duration,
    /// The least wait after an error.
    pub retry: Duration,
    /// After this long without an answer, it gives up.
    pub wait_limit: Option<Duration>,
}

/// The connection of a [`Writer`].
pub struct Session {
    pub client: Client,
    /// For [`Work`] that prepares a statement once for each connection.
    pub prepared: Option<Statement>,
}

/// One commit. It gets the writer's name and the next of 1, 2, 3 … No number is repeated, because a commit that failed may be stored.
pub type Work<T> = for<'a> fn(
    &'a mut Session,
    &'a str,
    u64,
) -> Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// One try to commit.
#[derive(Debug)]
pub struct Entry<T> {
    pub writer: Arc<Writer>,
    pub number: u64,
    pub begun: Instant,
    pub ended: Instant,
    pub outcome: Result<T, Failure>,
}

#[derive(Debug)]
pub enum Failure {
    Login(Error),
    Commit(Error),
    /// The writer gave up after this time.
    NoAnswer(Duration),
    /// See [`Ledger::abandon`].
    Abandoned,
}

impl<T> Entry<T> {
    /// The text of the failure, unless that is expected.
    pub fn error(&self) -> Option<String> {
        let failure = self.outcome.as_ref().err().filter(|_| !self.writer.bypasses)?;
        Some(format!("{failure:?}"))
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Order {
    Write,
    Stop,
    Abandon,
}

/// Running writers, and their entries in the order of their ends.
pub struct Ledger<T> {
    entries: Arc<Mutex<Vec<Entry<T>>>>,
    order: watch::Sender<Order>,
    writers: Vec<(Arc<Writer>, JoinHandle<()>)>,
}

impl<T> Default for Ledger<T> {
    fn default() -> Self {
        Self {
            entries: Arc::default(),
            order: watch::Sender::new(Order::Write),
            writers: Vec::new(),
        }
    }
}

impl<T: Send + 'static> Ledger<T> {
    /// Starts a writer.
    pub fn add(&mut self, writer: Writer, work: Work<T>) {
        let writer = Arc::new(writer);
        let task =
            write(Arc::clone(&writer), work, Arc::clone(&self.entries), self.order.subscribe());
        self.writers.push((writer, tokio::spawn(task)));
    }

    /// The writers wait until the result is dropped.
    pub fn entries(&self) -> MutexGuard<'_, Vec<Entry<T>>> {
        self.entries.lock()
    }

    /// Waits until each client of PgBouncer has made a commit that began after this call. `when` is for the message of a failure.
    /// The limit is as for [`eventually_within`].
    pub async fn all_commit(&self, factor: u32, when: &str) {
        let (from, now) = (self.entries().len(), Instant::now());
        let all = async || {
            let entries = &self.entries()[from..];
            let has_committed = |writer| {
                entries.iter().any(|it| {
                    Arc::ptr_eq(&it.writer, writer) && it.begun >= now && it.outcome.is_ok()
                })
            };
            match self.writers.iter().find(|(it, _)| !it.bypasses && !has_committed(it)) {
                Some((it, _)) => Err((
                    it.name.clone(),
                    "last error",
                    entries.iter().rev().find_map(Entry::error),
                )),
                None => Ok(()),
            }
        };
        eventually_within(factor, &format!("every client commits {when}"), all).await;
    }

    /// Stops the writers once they have their last answer.
    pub async fn stop(self) -> Vec<Entry<T>> {
        self.end(Order::Stop).await
    }

    /// Stops the writers at once. The result of commits that are still open stays unknown.
    pub async fn abandon(self) -> Vec<Entry<T>> {
        self.end(Order::Abandon).await
    }

    async fn end(self, order: Order) -> Vec<Entry<T>> {
        self.order.send_replace(order);
        for (writer, task) in self.writers {
            let ended = match writer.wait_limit {
                Some(_) => task.await,
                None => ends("a client gets its last answer", task).await,
            };
            ended.expect("no client panics");
        }
        std::mem::take(&mut self.entries.lock())
    }
}

async fn write<T>(
    writer: Arc<Writer>,
    work: Work<T>,
    entries: Arc<Mutex<Vec<Entry<T>>>>,
    mut order: watch::Receiver<Order>,
) {
    sleep(writer.delay).await;
    let (mut kept, mut number) = (None, 0);
    while order.has_changed().is_ok() && *order.borrow() == Order::Write {
        number += 1;
        let (begun, limit) = (Instant::now(), writer.wait_limit.unwrap_or(Duration::MAX));
        let commit = async {
            let mut session = match kept.take() {
                Some(session) => session,
                None => Session {
                    client: connect(&writer.conninfo).await.map_err(Failure::Login)?,
                    prepared: None,
                },
            };
            let answer = work(&mut session, &writer.name, number).await.map_err(Failure::Commit)?;
            kept = (!writer.reconnects).then_some(session);
            Ok(answer)
        };
        let outcome = tokio::select! {
            outcome = timeout(limit, commit) => outcome.unwrap_or(Err(Failure::NoAnswer(limit))),
            _ = order.wait_for(|it| *it == Order::Abandon) => Err(Failure::Abandoned),
        };
        let wait = if outcome.is_ok() { writer.pause } else { writer.pause.max(writer.retry) };
        {
            let mut entries = entries.lock();
            entries.push(Entry {
                writer: Arc::clone(&writer),
                number,
                begun,
                ended: Instant::now(),
                outcome,
            });
        }
        sleep(wait.max(writer.pace.saturating_sub(begun.elapsed()))).await;
    }
}

/// Connects without TLS.
///
/// # Errors
/// If the login fails. The client reports what breaks later.
pub async fn connect(conninfo: &str) -> Result<Client, Error> {
    let (client, connection) = tokio_postgres::connect(conninfo, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The rows among the answers to a simple query.
pub fn rows(messages: &[SimpleQueryMessage]) -> impl Iterator<Item = &SimpleQueryRow> {
    messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })
}
