//! Ends each pause that nobody else has ended by its deadline, and tries until it succeeds.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use pgcm_system::{error::chain, span::millis};
use slog::{error, info, warn};
use tokio::time::{sleep, timeout_at};

use crate::{
    agent::pause::Inner,
    pgbouncer::{ConsoleError, all::Failure},
};

/// A timer that is later than this shows that this process stood still.
const STOOD_STILL: Duration = Duration::from_secs(1);
/// After this process stood still, an expired pause lasts this much longer, so that the proxy can find a new primary.
/// PgBouncer may still know the old one, which would answer with errors.
const CATCH_UP: Duration = Duration::from_secs(1);
/// The first wait after a failed resume. It doubles up to [`LONGEST_RETRY`].
const SHORTEST_RETRY: Duration = Duration::from_millis(50);
const LONGEST_RETRY: Duration = Duration::from_millis(500);

/// Ends each recorded pause at its deadline, for as long as the process runs.
pub(super) async fn run(inner: Arc<Inner>) {
    let (mut retry, mut logged) = (SHORTEST_RETRY, None);
    loop {
        let deadline = inner.book().next_deadline();
        match deadline {
            None => inner.book_changes.notified().await,
            Some(deadline) if deadline > Instant::now() => {
                let _ = timeout_at(deadline.into(), inner.book_changes.notified()).await;
                if deadline.elapsed() > STOOD_STILL {
                    sleep(CATCH_UP).await;
                }
            }
            Some(_) if inner.expire(&mut logged).await => {}
            Some(_) => {
                sleep(retry).await;
                retry = LONGEST_RETRY.min(2 * retry);
                continue;
            }
        }
        (retry, logged) = (SHORTEST_RETRY, None);
    }
}

impl Inner {
    /// Resumes what has expired. Returns false if PgBouncer has not confirmed that. `logged` is the last error in the log.
    async fn expire(&self, logged: &mut Option<String>) -> bool {
        // A pause may be resumed, renewed or taken over while this waits for its turn.
        let _turn = self.turn.lock().await;
        let (now, ceiling) = (Instant::now(), self.options.adopt_ceiling);
        let is_whole = self.book().has_expired(now);
        let is_cut_short = self.book().is_cut_short();
        let attempt = self.book().owner().map(str::to_owned);
        let current = self.gate.lock().current_failover().filter(|_| is_whole);
        if current.is_some_and(|token| self.book().defer(token, now + ceiling)) {
            info!(self.log, "a failover has begun since this pause was found; the pause will end later";
                "event" => "pause.expire.defer", "attempt" => attempt.unwrap_or_default(),
                "expiry_ms" => millis(ceiling));
            return true;
        }
        self.status.send_modify(|status| status.is_rush &= !is_whole);
        let resumed = match is_whole {
            true => self.resume_except(&self.fenced()).await.map(|()| Vec::new()),
            false => self.resume_databases(|_, deadline| deadline <= now).await,
        };
        match &resumed {
            Ok(_) if is_whole && self.was_absent.swap(false, Relaxed) => {}
            Err(Failure { error: ConsoleError::NotThere { .. }, .. })
                if self.was_absent.load(Relaxed) => {}
            Ok(_) if is_cut_short => info!(self.log, "an abandoned pause has ended";
                "event" => "pause.abandoned.end", "attempt" => attempt.unwrap_or_default()),
            Ok(_) if is_whole => {
                self.status.send_modify(|status| status.expiries += 1);
                warn!(self.log, "a pause was ended by its expiry"; "event" => "pause.expire",
                    "attempt" => attempt.unwrap_or_else(|| "none".to_owned()));
            }
            Ok(names) if names.is_empty() => {}
            Ok(names) => info!(self.log, "the pause of single databases was ended by its expiry";
                "event" => "pause.database.expire", "databases" => names.join(",")),
            Err(failure) => {
                let (socket, error) = (failure.socket.display(), chain(&failure.error).to_string());
                match logged.replace(error.clone()) {
                    Some(before) if before == error => {}
                    _ if is_whole => {
                        error!(self.log, "cannot end an expired pause, trying again until it ends";
                        "event" => "pause.expire.fail", "socket" => %socket, "error" => error)
                    }
                    _ => warn!(self.log, "cannot resume single databases, trying again";
                        "event" => "pause.database.fail", "socket" => %socket, "error" => error),
                }
            }
        }
        resumed.is_ok()
    }
}
