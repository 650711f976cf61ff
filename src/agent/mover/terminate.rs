//! Terminates transactions that block a pause, if the operator asked for it.

use std::time::Duration;

use pgcm_postgres::{
    observer::Postgres,
    terminated::{Backend, Terminated},
};
use slog::warn;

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
        let ended =
            self.postgres.terminate(backends, min_age).await.map_err(MoveError::Postgres)?;
        for one in &ended {
            warn!(self.log, "terminated a transaction that blocked the pause";
                "event" => "move.blocker.terminate", "attempt" => attempt, "pid" => one.pid,
                "user" => &one.user, "database" => &one.database,
                "application" => &one.application, "state" => &one.state,
                "age_ms" => one.age_ms);
        }
        Ok(ended)
    }
}
