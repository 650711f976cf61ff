//! Waits on a new primary for its synchronous standby.

use std::time::Duration;

use pgcm_postgres::observer::Postgres;
use pgcm_system::poll::Poller;

use crate::agent::mover::{MoveError, Mover};

/// Interval between two checks whether commits can complete. Clients wait during this time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Mover<Postgres> {
    /// Waits until commits on this node can complete. With `copied`, waits until they also reach as many standbys as
    /// the operator wants, but only if the cluster manager promotes with fewer. Returns whether it had to wait.
    ///
    /// # Errors
    /// [`MoveError::NoStandby`] after `limit`, or [`MoveError::Postgres`].
    pub async fn until_commits(&self, copied: bool, limit: Duration) -> Result<bool, MoveError> {
        let late = self.manager.capabilities().late_sync_standby.filter(|_| copied);
        let wanted = late.map_or(0, |it| it.standbys_to_await());
        if copied && wanted == 0 {
            return Ok(false);
        }
        let (poller, mut waited) = (Poller::new(limit, POLL_INTERVAL), false);
        loop {
            let commits = self.postgres.commits().await?;
            if commits.complete() && commits.needed.unsigned_abs() >= wanted as u64 {
                return Ok(waited);
            }
            if !poller.again().await {
                let (found, needed) =
                    (commits.synchronous.unsigned_abs(), commits.needed.unsigned_abs());
                return Err(MoveError::NoStandby {
                    found,
                    wanted: needed.max(wanted as u64),
                    limit,
                });
            }
            waited = true;
        }
    }
}
