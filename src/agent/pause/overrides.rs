//! Gives each PgBouncer its own settings back as soon as no pause needs others.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{agent::pause::Inner, pgbouncer::overrides::Setting};

/// The longest interval between two tries.
const AGAIN: Duration = Duration::from_secs(1);

/// Runs for as long as the process does.
pub(super) async fn run(inner: Arc<Inner>) {
    let (mut status, mut last_rush) = (inner.status.subscribe(), None);
    loop {
        // The wait is first, because a new process has yet to read which databases are held.
        let _ = timeout(AGAIN, status.changed()).await;
        if status.borrow().is_rush {
            last_rush = Some(Instant::now());
        }
        // Without a replaced setting this asks nobody.
        inner.restore_settings(last_rush).await;
    }
}

impl Inner {
    /// Restores the settings that are not needed now, after the `last_rush`.
    pub(super) async fn restore_settings(&self, last_rush: Option<Instant>) {
        let needed = |setting, own: f64| match setting {
            Setting::ServerConnectTimeout => self.status.borrow().is_rush,
            // A pool without a waiting client makes its first login later.
            Setting::ServerLoginRetry => {
                self.status.borrow().is_rush
                    || last_rush.is_some_and(|at| at.elapsed().as_secs_f64() < own)
            }
            // A hold replaces it during its turn, before it knows which databases it gets.
            Setting::MinPoolSize => {
                self.turn.try_lock().is_err() || !self.status.borrow().databases.is_empty()
            }
        };
        let restored = self.options.consoles.iter().map(|console| console.restore(needed));
        join_all(restored).await;
    }
}
