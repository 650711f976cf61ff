//! Disconnects receivers of WAL that are not nodes of the cluster, while clients are held.
//!
//! A shutdown waits until each receiver has confirmed all WAL. A change feed may do that only once a minute, and an
//! archive only for whole segments. They get the rest from the new primary.

use std::{convert::Infallible, future::pending, sync::PoisonError, time::Duration};

use pgcm_postgres::{lsn::Lsn, observer::LocalPostgres, terminated::Terminated};
use slog::info;
use tokio::time::{Instant, sleep};

use crate::manager::mover::{MoveError, Mover};

/// How long a receiver may take to be sent what clients have written.
const SENT_WITHIN: Duration = Duration::from_millis(300);
const LOOK: Duration = Duration::from_millis(10);

impl<P: LocalPostgres> Mover<P> {
    /// Disconnects each receiver that is not one of the `members`, as soon as it was sent everything up to `end`, or after
    /// [`SENT_WITHIN`]. Returns whether there were any.
    pub(super) async fn end_receivers(
        &self,
        members: &[String],
        end: Lsn,
    ) -> Result<bool, MoveError> {
        let deadline = Instant::now() + SENT_WITHIN;
        let mut ended: Vec<Terminated> = Vec::new();
        loop {
            let end = if Instant::now() < deadline { end } else { Lsn(0) };
            let found = self.postgres.end_receivers(members, end).await;
            let found = found.map_err(MoveError::Postgres)?;
            for one in found.ended {
                if ended.iter().all(|known| known.pid != one.pid) {
                    info!(self.log, "disconnected a receiver of WAL, because the shutdown would wait for it";
                        "event" => "move.receiver.end", "pid" => one.pid, "application" => &one.application);
                    ended.push(one);
                }
            }
            if !found.are_behind {
                break;
            }
            sleep(LOOK).await;
        }
        let are_any = !ended.is_empty();
        *self.receivers.lock().unwrap_or_else(PoisonError::into_inner) = ended;
        Ok(are_any)
    }

    /// If there `are_any` receivers, disconnects those that return, until the shutdown has begun.
    pub(super) async fn keep_away(&self, members: &[String], are_any: bool) -> Infallible {
        while are_any && self.postgres.end_receivers(members, Lsn(0)).await.is_ok() {
            sleep(LOOK).await;
        }
        pending().await
    }

    /// The receivers that the last move has disconnected.
    pub fn ended_receivers(&self) -> Vec<Terminated> {
        self.receivers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
