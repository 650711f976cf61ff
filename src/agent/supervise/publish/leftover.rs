//! Withdraws the request to move the primary when its failover has ended in any way.

use std::time::Duration;

use pgcm_postgres::observer::LocalPostgres;
use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::time::Instant;

use crate::{
    agent::supervise::publish::{Publisher, Stored},
    manager::{ManagerError, MoveRequest},
    model::{Attempt, LOCK, Observation, WithoutRequest},
};

/// How often the primary's node searches for an unneeded request if nothing indicates one.
const SWEEP: Duration = Duration::from_secs(10);
/// A move request is unneeded once it has existed for this long without a holder of the failover lock. A new holder
/// writes another date into it.
const ORPHANED: Duration = Duration::from_secs(1);

/// The state of the search for a move request that an ended failover has left in the cluster manager.
#[derive(Debug, Default)]
pub(super) struct Leftover {
    /// Whether the lock was held at the last poll.
    was_locked: bool,
    swept_at: Option<Instant>,
    /// The request that was found without a holder of the lock, and when it was found.
    orphan: Option<(MoveRequest, Instant)>,
}

impl Leftover {
    /// Whether this poll should search for a leftover move request. `locked`: a failover may hold the lock.
    fn is_due(&mut self, locked: bool) -> bool {
        let was_locked = std::mem::replace(&mut self.was_locked, locked);
        if locked {
            self.orphan = None;
            return false;
        }
        let hint = was_locked || self.orphan.is_some();
        hint || self.swept_at.is_none_or(|at| at.elapsed() >= SWEEP)
    }

    /// Whether `request` is unneeded. `stays` is whether the primary stays in place without it.
    fn may_go(&mut self, request: &MoveRequest, stays: bool) -> bool {
        if request.is_over() {
            return true;
        }
        match &self.orphan {
            Some((orphan, since)) if orphan == request => stays && since.elapsed() >= ORPHANED,
            _ => {
                self.orphan = Some((request.clone(), Instant::now()));
                false
            }
        }
    }
}

impl<P: LocalPostgres> Publisher<P> {
    /// Withdraws pgcm's move request once it has expired, or once its failover no longer holds the lock. Otherwise a
    /// dead failover would pin the primary for the lifetime of the request.
    pub(super) async fn sweep(&mut self, seen: &Observation, stored: &Stored) {
        let here = seen.is_primary(&self.options.node);
        let due = self.leftover.is_due(stored.is_locked && may_move(stored.holder.as_ref()));
        if !(here && due && seen.has_quorum()) {
            return;
        }
        self.leftover.swept_at = Some(Instant::now());
        match self.withdraw_leftover(seen).await {
            Ok(false) => {}
            Ok(true) => info!(self.log, "withdrew an unneeded request to move the primary";
                "event" => "publish.constraint.remove"),
            Err(error) => {
                warn!(self.log, "cannot search for an unneeded request to move the primary";
                "event" => "publish.constraint.fail", "error" => %chain(&*error))
            }
        }
    }

    /// Withdraws the request to move the primary if no failover needs it. Returns whether it has.
    async fn withdraw_leftover(&mut self, seen: &Observation) -> Result<bool, ManagerError> {
        let Some(request) = self.manager.capabilities().requested_move().await? else {
            self.leftover.orphan = None;
            return Ok(false);
        };
        // Another failover may have taken the lock since this poll began.
        let is_free = async || {
            self.store
                .get(LOCK)
                .await
                .is_ok_and(|lock| lock.is_none_or(|it| !may_move(it.parsed().as_ref())))
        };
        let stays = seen.without_request == WithoutRequest::Stays;
        if !self.leftover.may_go(&request, stays) || !is_free().await {
            return Ok(false);
        }
        self.leftover.orphan = None;
        self.manager.capabilities().moves()?.withdraw_move().await
    }
}

/// Whether this holder of the failover lock may own a move request. One that only lends the lock does not.
fn may_move(holder: Option<&Attempt>) -> bool {
    holder.is_none_or(Attempt::concerns_clients)
}
