//! Waits for a moment without a login to Postgres, because PAUSE and RELOAD harm those. Clients continue meanwhile.
//!
//! PgBouncer counts a login that it has ended as failed. It then rejects new queries of that pool until another login has
//! worked, and it tries that only after `server_login_retry`.

use std::time::{Duration, Instant};

use crate::pgbouncer::{
    ConsoleError, Session,
    shown::{Pool, Request},
};

/// A login takes a few milliseconds, and the next one may follow at once.
pub(super) const LOGIN_STEP: Duration = Duration::from_millis(2);
/// A pool that has logged in within this time may still be growing, and begin another login at any moment.
const GROWS: Duration = Duration::from_millis(150);
/// How long even an urgent RELOAD waits for logins. One to a dead server would never end.
pub const HANDSHAKE: Duration = Duration::from_millis(250);

impl Session {
    /// Waits until the pools that are `meant` are not logging in. Returns false if they still are at `end`.
    pub(super) async fn logins_end(
        &self,
        meant: impl Fn(&Pool) -> bool,
        end: Instant,
    ) -> Result<bool, ConsoleError> {
        lull(|| self.logs_in(&meant), Duration::ZERO, end).await
    }

    /// Waits until the pools that are `meant` have stopped growing, but at most for half the limit of a command. Says whether
    /// they have.
    pub async fn await_logins(&self, meant: impl Fn(&Pool) -> bool) -> Result<bool, ConsoleError> {
        lull(|| self.logs_in(&meant), GROWS, Instant::now() + self.limit / 2).await
    }

    /// Waits until the logins have ended that the databases that are `meant` have open now. Returns false if one has not at `end`.
    pub(super) async fn present_logins_end(
        &self,
        meant: impl Fn(&str) -> bool,
        end: Instant,
    ) -> Result<bool, ConsoleError> {
        let mut present = self.requests().await?;
        present.retain(|it| it.is_login && meant(&it.database));
        let is_same = |a: &Request, b: &Request| b.is_login && a.mark == b.mark;
        let is_open = || async {
            let now = self.requests().await?;
            Ok(present.iter().any(|a| now.iter().any(|b| is_same(a, b))))
        };
        Ok(present.is_empty() || lull(is_open, Duration::ZERO, end).await?)
    }

    /// Waits a moment while a login with TLS is open. A RELOAD frees the settings that its handshake still needs, and PgBouncer
    /// can then crash (1.24 to at least 1.25.2).
    pub(super) async fn await_handshakes(&self) {
        let is_open =
            || async { Ok(self.requests().await?.iter().any(|it| it.is_login && it.has_tls)) };
        // The RELOAD is needed also if this fails.
        let _ = lull(is_open, Duration::ZERO, Instant::now() + HANDSHAKE).await;
    }

    async fn logs_in(&self, meant: impl Fn(&Pool) -> bool) -> Result<bool, ConsoleError> {
        Ok(self.pools().await?.iter().any(|pool| pool.logins > 0 && meant(pool)))
    }
}

/// Returns true if no login `is_open` at the first look, or later for this `length`. Returns false at `end`.
async fn lull<F: Future<Output = Result<bool, ConsoleError>>>(
    is_open: impl Fn() -> F,
    length: Duration,
    end: Instant,
) -> Result<bool, ConsoleError> {
    let mut seen_at = None;
    loop {
        if is_open().await? {
            seen_at = Some(Instant::now());
        } else if seen_at.is_none_or(|at| at.elapsed() >= length) {
            return Ok(true);
        }
        if Instant::now() >= end {
            return Ok(false);
        }
        tokio::time::sleep(LOGIN_STEP).await;
    }
}
