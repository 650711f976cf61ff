//! Restarts this node's Postgres, and waits for the end of a stop that pgcm has not asked for.

use std::{sync::Arc, time::Duration};

use pgcm_postgres::{
    observer::{LocalPostgres, Postgres},
    standby::Standby,
};
use slog::info;
use tokio::{sync::Notify, time::sleep};

use crate::{
    agent::mover::{MoveError, Mover, next_look},
    model::Primary,
};

/// Interval between two questions whether Postgres is back. Clients may be waiting.
const BACK: Duration = Duration::from_millis(20);

/// The start time and the role of this node's Postgres before it stops, by which its restart is recognized.
#[derive(Debug, Clone, Copy)]
pub struct Before {
    started_unix_ms: u64,
    /// The timeline of a primary. `None` for a standby.
    timeline: Option<u32>,
}

impl Before {
    pub fn is_primary(&self) -> bool {
        self.timeline.is_some()
    }
}

impl Mover<Postgres> {
    /// The start time and the role of this node's Postgres, by which a later restart is recognized.
    ///
    /// # Errors
    /// If Postgres does not answer.
    pub async fn before(&self) -> Result<Before, MoveError> {
        let started_unix_ms = self.postgres.started_unix_ms().await?;
        let facts = self.postgres.facts().await?;
        Ok(Before { started_unix_ms, timeline: (!facts.in_recovery).then_some(facts.timeline) })
    }

    /// The standbys that are connected to this primary. Its shutdown sends them all WAL.
    ///
    /// # Errors
    /// If Postgres does not answer.
    pub async fn followers(&self) -> Result<Vec<Standby>, MoveError> {
        Ok(self.postgres.facts().await?.standbys)
    }

    /// Has the cluster manager restart Postgres, if its role `is_primary`. Returns the primary, as [`Self::wait_for_restart`] does.
    ///
    /// # Errors
    /// After [`MoveError::OtherRole`] and [`MoveError::Withdrawn`] nothing was changed.
    pub async fn restart(
        &self,
        attempt: &str,
        is_primary: bool,
        limit: Duration,
    ) -> Result<Primary, MoveError> {
        // With the turn, the undo of the attempt waits for the end.
        let (_at_work, _turn) = (Arc::clone(&self.at_work), self.turn.lock().await);
        if self.is_withdrawn(attempt) {
            return Err(MoveError::Withdrawn { attempt: attempt.to_owned() });
        }
        let before = self.before().await?;
        if before.is_primary() != is_primary {
            return Err(MoveError::OtherRole);
        }
        info!(self.log, "requested a restart of Postgres"; "event" => "move.restart.begin",
            "attempt" => attempt, "is_primary" => is_primary);
        let manager = Arc::clone(&self.manager);
        // Clients do not wait for the cluster manager to notice that the primary is back.
        let asked = tokio::spawn(async move {
            manager.capabilities().restarts()?.restart(is_primary, limit).await
        });
        let done = async {
            let answer = asked.await.unwrap_or_else(|error| Err(error.into()));
            answer.map_err(MoveError::NotRestarted)
        };
        if !is_primary {
            return Ok(tokio::try_join!(self.wait_for_restart(before, limit), done)?.0);
        }
        tokio::select! {
            biased;
            primary = self.wait_for_restart(before, limit) => primary,
            Err(error) = done => Err(error),
        }
    }

    /// Waits until Postgres has started again in the role that it had `before`, or until another primary has replaced it.
    /// Returns the primary.
    ///
    /// # Errors
    /// [`MoveError::NotBack`] after `limit`.
    pub async fn wait_for_restart(
        &self,
        before: Before,
        limit: Duration,
    ) -> Result<Primary, MoveError> {
        let wake = Notify::new();
        let replaced = async {
            loop {
                match self.published().await {
                    // A successor that has not heard of this timeline takes the same number.
                    Ok(Some(primary))
                        if Some(primary.timeline) > before.timeline
                            || Some(primary.timeline) == before.timeline
                                && primary.name != self.node =>
                    {
                        return primary;
                    }
                    _ => next_look(&wake).await,
                }
            }
        };
        let returned = async {
            loop {
                sleep(BACK).await;
                if let Ok(now) = self.before().await
                    && now.started_unix_ms != before.started_unix_ms
                {
                    match self.published().await {
                        Ok(Some(primary)) if now.timeline == before.timeline => return primary,
                        // It is a standby now, and a promotion needs the processors.
                        _ => sleep(10 * BACK).await,
                    }
                }
            }
        };
        let either = async {
            tokio::select! {
                primary = replaced, if before.is_primary() => primary,
                primary = returned => primary,
            }
        };
        self.woken(limit, &wake, Box::pin(either)).await.ok_or(MoveError::NotBack { limit })
    }
}
