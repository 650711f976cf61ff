//! The connections that queries share. Their number has a limit, and usually only one stays open while no query runs.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_postgres::Client;

/// How many ordinary queries run at the same time. Each takes one of the server's `max_connections`.
const TURNS: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    /// Waits for a turn.
    Ordinary,
    /// Waits for no other query, because clients may be waiting for the answer.
    Urgent,
}

pub(super) struct Pool {
    turns: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: Vec<Client>,
    /// Connections that queries use now.
    lent: usize,
    /// Queries that run or wait for a turn.
    queries: usize,
    /// Until then a second connection stays open. The first query after that closes it.
    spare_until: Option<Instant>,
    has_seen_shutdown: bool,
}

impl State {
    fn has_idle(&self) -> bool {
        self.idle.iter().any(|client| !client.is_closed())
    }
}

/// The right to run one query.
pub(super) struct Turn<'a> {
    pool: &'a Pool,
    permit: Option<SemaphorePermit<'a>>,
    has_borrowed: bool,
}

impl Pool {
    pub(super) fn new() -> Self {
        Self { turns: Semaphore::new(TURNS), state: Mutex::default() }
    }

    /// The caller sets the time limit.
    pub(super) async fn turn(&self, priority: Priority) -> Turn<'_> {
        self.state().queries += 1;
        let mut turn = Turn { pool: self, permit: None, has_borrowed: false };
        if priority == Priority::Ordinary {
            turn.permit = self.turns.acquire().await.ok();
        }
        turn
    }

    pub(super) fn keep_spare(&self, until: Instant) {
        self.state().spare_until = Some(until);
    }

    /// Whether a connection is open that no query uses.
    pub(super) fn has_idle(&self) -> bool {
        self.state().has_idle()
    }

    /// Whether a connection is open, even if a query uses it.
    pub(super) fn has_session(&self) -> bool {
        let state = self.state();
        state.lent > 0 || state.has_idle()
    }

    /// Closes the connections that no query uses, because a shutdown may be waiting for them.
    pub(super) fn close_for_shutdown(&self) {
        let mut state = self.state();
        state.idle.clear();
        state.has_seen_shutdown = true;
    }

    pub(super) fn has_seen_shutdown(&self) -> bool {
        self.state().has_seen_shutdown
    }

    /// Notes that the server has accepted a session, so that the last shutdown is over.
    pub(super) fn note_login(&self) {
        self.state().has_seen_shutdown = false;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn<'_> {
    /// An open connection that no query uses.
    pub(super) fn idle(&mut self) -> Option<Client> {
        let mut state = self.pool.state();
        state.idle.retain(|client| !client.is_closed());
        let client = state.idle.pop()?;
        state.lent += 1;
        self.has_borrowed = true;
        Some(client)
    }

    /// Notes that the query has opened a connection, because none was [idle](Self::idle).
    pub(super) fn note_new(&mut self) {
        self.pool.state().lent += 1;
        self.has_borrowed = true;
    }

    /// Leaves `client` to the next query.
    pub(super) fn end(self, client: Client) {
        self.pool.state().idle.push(client);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.pool.state();
        state.queries -= 1;
        state.lent -= usize::from(self.has_borrowed);
        let spare = usize::from(state.spare_until.is_some_and(|it| Instant::now() < it));
        let kept = state.queries.clamp(1 + spare, TURNS);
        state.idle.truncate(kept);
    }
}
