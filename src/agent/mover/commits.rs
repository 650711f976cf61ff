//! Waits on a new primary for its synchronous standby.

use std::time::Duration;

use pgcm_postgres::observer::Postgres;
use tokio::time::{Instant, sleep};

use crate::agent::mover::{MoveError, Mover};

/// Clients wait during this time.
const LOOK: Duration = Duration::from_millis(10);

impl Mover<Postgres> {
    /// Waits until commits on this node end. With `copied` it waits until each is also on a standby, but only if the
    /// cluster manager promotes without one. Returns whether that was not so at first.
    ///
    /// # Errors
    /// [`MoveError::NoStandby`] after `limit`, or [`MoveError::Postgres`].
    pub async fn until_commits(&self, copied: bool, limit: Duration) -> Result<bool, MoveError> {
        if copied && !self.manager.promotes_without_standby() {
            return Ok(false);
        }
        let (deadline, mut waited) = (Instant::now() + limit, false);
        loop {
            let commits = self.postgres.commits().await.map_err(MoveError::Postgres)?;
            if commits.are_copied() || (!copied && commits.complete()) {
                return Ok(waited);
            }
            if Instant::now() >= deadline {
                return Err(MoveError::NoStandby { limit });
            }
            waited = true;
            sleep(LOOK).await;
        }
    }
}
