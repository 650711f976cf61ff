//! Ends sessions that block a pause, if the operator asked for it.

use std::time::Duration;

use pgcm_postgres::{
    observer::{Postgres, Session},
    terminated::{Backend, Terminated},
};
use slog::{info, warn};

use crate::agent::mover::{MoveError, Mover};

impl Mover<Postgres> {
    /// Terminates those `backends` that have been in a transaction on this node's Postgres for at least
    /// `min_age`. Returns what they were. A backend that waits for a standby to confirm its commit is not
    /// terminated.
    ///
    /// # Errors
    /// [`MoveError::Postgres`].
    pub async fn terminate(
        &self,
        attempt: &str,
        backends: &[Backend],
        min_age: Duration,
    ) -> Result<Vec<Terminated>, MoveError> {
        let ended = self.postgres.terminate(backends, min_age).await?;
        for one in &ended {
            warn!(self.log, "terminated a transaction that blocked the pause";
                "event" => "move.blocker.terminate", "attempt" => attempt, "pid" => one.pid,
                "user" => &one.user, "database" => &one.database,
                "application" => &one.application, "state" => &one.state,
                "age_ms" => one.age_ms);
        }
        Ok(ended)
    }

    /// Disconnects those `backends` that are idle, see [`Postgres::disconnect`].
    pub async fn disconnect_idle(
        &self,
        attempt: &str,
        backends: &[Backend],
    ) -> Result<(Vec<Terminated>, usize), MoveError> {
        let (ended, remaining) = self.postgres.disconnect(backends).await?;
        for one in &ended {
            info!(self.log, "disconnected an idle client of a session pool";
                "event" => "move.session.end", "attempt" => attempt, "pid" => one.pid,
                "user" => &one.user, "database" => &one.database, "application" => &one.application);
        }
        Ok((ended, remaining))
    }

    /// The sessions that are in a transaction. Empty if Postgres does not answer.
    pub async fn transactions(&self) -> Vec<Session> {
        let mut all = self.postgres.sessions().await.unwrap_or_default();
        all.retain(|it| it.transaction_ms.is_some());
        all
    }
}
