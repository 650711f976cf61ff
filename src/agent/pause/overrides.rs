//! Gives each PgBouncer its own settings back as soon as no pause needs others.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{
    agent::pause::{Inner, Pauser, rush::is_held},
    pgbouncer::{ConsoleError, Session, overrides::Setting},
};

/// The longest interval between two tries.
const AGAIN: Duration = Duration::from_secs(1);

/// Runs for as long as the process does.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut status = inner.status.subscribe();
    loop {
        // The wait is first, because a new process has yet to read which databases are held.
        let _ = timeout(AGAIN, status.changed()).await;
        if status.borrow().is_rush {
            *inner.login_ended_at.lock() = Some(Instant::now());
        }
        // Without a replaced setting this asks nobody.
        inner.restore_settings().await;
    }
}

impl Pauser {
    /// Call this before a RELOAD in `session` that may end a login. Otherwise its pool would wait for `server_login_retry`.
    pub async fn before_ending_login(&self, session: &Session) -> Result<(), ConsoleError> {
        *self.0.login_ended_at.lock() = Some(Instant::now());
        // Held clients wait for this RELOAD, and the rush after their hold lowers the setting anyway.
        if is_held(&self.0.status.borrow()) {
            return Ok(());
        }
        session.retry_logins_soon().await
    }
}

impl Inner {
    /// Restores the settings that are not needed now.
    pub(super) async fn restore_settings(&self) {
        let needed = |setting, own: f64| match setting {
            Setting::ServerConnectTimeout => self.status.borrow().is_rush,
            // A pool without a waiting client makes its first login later.
            Setting::ServerLoginRetry => {
                self.status.borrow().is_rush
                    || self.login_ended_at.lock().is_some_and(|at| at.elapsed().as_secs_f64() < own)
            }
            // A hold replaces it during its turn, before it knows which databases it gets.
            Setting::MinPoolSize => {
                self.turn.try_lock().is_err() || !self.status.borrow().databases.is_empty()
            }
            // It is left only if a RELOAD was interrupted.
            Setting::MaxDbConnections => false,
        };
        let restored = self.options.consoles.iter().map(|console| console.restore(needed));
        join_all(restored).await;
    }
}
