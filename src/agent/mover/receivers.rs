//! Disconnects receivers of WAL that are not nodes of the cluster, while clients are held.
//!
//! A shutdown waits until each receiver has confirmed all WAL. A change feed may do that only once a minute, and an
//! archive only for whole segments. They get the rest from the new primary.

use std::{convert::Infallible, future::pending, time::Duration};

use pgcm_postgres::{
    lsn::Lsn,
    observer::{LocalPostgres, PostgresError, Receivers},
    terminated::Terminated,
};
use slog::info;
use tokio::time::{Instant, sleep};

use crate::agent::mover::{MoveError, Mover};

/// How long a move waits until a WAL receiver outside the cluster was sent what clients have written.
const SENT_WITHIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<P: LocalPostgres> Mover<P> {
    /// Disconnects each WAL receiver that is not one of the `members`, as soon as it was sent everything up to `end`,
    /// or after [`SENT_WITHIN`]. Returns whether any may reconnect.
    pub(super) async fn end_receivers(
        &self,
        members: &[String],
        end: Lsn,
    ) -> Result<bool, MoveError> {
        let deadline = Instant::now() + SENT_WITHIN;
        let mut are_any = false;
        loop {
            let end = if Instant::now() < deadline { end } else { Lsn(0) };
            let found = self.disconnect(members, end).await?;
            are_any |= found.are_away || !found.ended.is_empty();
            if !found.are_behind {
                return Ok(are_any);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// If there `are_any` WAL receivers besides `members`, disconnects those that return, until the shutdown begins.
    pub(super) async fn keep_away(&self, members: &[String], are_any: bool) -> Infallible {
        while are_any
            && !matches!(self.disconnect(members, Lsn(0)).await, Err(PostgresError::Connect(_)))
        {
            sleep(POLL_INTERVAL).await;
        }
        pending().await
    }

    /// Disconnects once the receivers of WAL that are not `members` and were sent all up to `end`, and remembers them.
    async fn disconnect(&self, members: &[String], end: Lsn) -> Result<Receivers, PostgresError> {
        let found = self.postgres.end_receivers(members, end).await?;
        let mut known = self.receivers.lock();
        let before = known.len();
        for one in &found.ended {
            if !known[..before]
                .iter()
                .any(|it| (&it.application, &it.user) == (&one.application, &one.user))
            {
                info!(self.log, "disconnected a receiver of WAL, because the shutdown would wait for it";
                    "event" => "move.receiver.end", "pid" => one.pid, "application" => &one.application);
                known.push(one.clone());
            }
        }
        Ok(found)
    }

    /// The WAL receivers that were disconnected since the last call. One that reconnected is listed once.
    pub fn take_ended_receivers(&self) -> Vec<Terminated> {
        std::mem::take(&mut *self.receivers.lock())
    }
}
