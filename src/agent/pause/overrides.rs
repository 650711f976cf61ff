//! Gives each PgBouncer its own settings back as soon as no pause needs others.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{agent::pause::Inner, pgbouncer::overrides::Setting};

/// The longest interval between two tries.
const AGAIN: Duration = Duration::from_secs(1);

/// Runs for as long as the process does.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut status = inner.status.subscribe();
    loop {
        // The wait is first, because a new process has yet to read which databases are held.
        let _ = timeout(AGAIN, status.changed()).await;
        // Without a replaced setting this asks nobody.
        inner.restore_settings().await;
    }
}

impl Inner {
    /// Restores the settings that are not needed now.
    pub(super) async fn restore_settings(&self) {
        let needed = |setting| match setting {
            Setting::ServerConnectTimeout | Setting::ServerLoginRetry => {
                self.status.borrow().is_rush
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
