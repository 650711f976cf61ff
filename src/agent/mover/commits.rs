//! Waits on a new primary for its synchronous standby.

use std::time::Duration;

use pgcm_postgres::observer::Postgres;
use pgcm_system::poll::Poller;

use crate::{
    agent::mover::{MoveError, Mover},
    manager::LateSyncStandby,
    rpc::pb,
};

/// Interval between two checks whether commits can complete. Clients wait during this time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Mover<Postgres> {
    /// Waits until commits on this node can complete. If the `request` says `copied`, waits until they also reach as many
    /// standbys as the operator wants, but only if the cluster manager promotes with fewer.
    ///
    /// # Errors
    /// [`MoveError::NoStandby`] after `limit`, or [`MoveError::Postgres`].
    pub async fn until_commits(
        &self,
        request: &pb::CommitsRequest,
        limit: Duration,
    ) -> Result<pb::CommitsResponse, MoveError> {
        let late = self.manager.capabilities().late_sync_standby.filter(|_| request.copied);
        let wanted = late.map_or(0, |it| it.standbys_to_await());
        if request.copied && wanted == 0 {
            return Ok(pb::CommitsResponse::default());
        }
        let (poller, mut waited) = (Poller::new(limit, POLL_INTERVAL), false);
        loop {
            let commits = self.postgres.commits().await?;
            let is_enough = commits.complete()
                || (request.demanded && late.is_some_and(LateSyncStandby::is_strict));
            if is_enough && commits.needed.unsigned_abs() >= wanted as u64 {
                return Ok(pb::CommitsResponse { waited, is_pending: !commits.complete() });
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
