//! Waits until the target of a move has everything that clients have written.

use std::time::Duration;

use pgcm_postgres::{lsn::Lsn, observer::LocalPostgres, standby::Standby};
use pgcm_system::poll::Poller;

use crate::{agent::mover::MoveError, manager::candidate::NoSuccessor};

/// How long the target may take to stream again, and to receive and replay the last WAL, once clients are held.
pub(super) const COMPLETE_WITHIN: Duration = Duration::from_secs(2);
/// Interval between two checks whether the target of a move has all WAL.
pub(super) const COMPLETE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until `target` has all WAL up to `end`. A commit that another member of the quorum confirmed may still be on
/// its way to it. What others write meanwhile, past PgBouncer, reaches it when the primary stops.
pub(super) async fn until_complete(
    postgres: &impl LocalPostgres,
    target: &Standby,
    end: Lsn,
    poller: Poller,
) -> Result<(), MoveError> {
    let mut missing_bytes = Some(target.replay_lag_bytes);
    while missing_bytes != Some(0) {
        if !poller.again().await {
            let (node, limit) = (target.name.clone(), COMPLETE_WITHIN);
            return Err(match missing_bytes {
                Some(missing_bytes) => MoveError::Behind { node, missing_bytes, limit },
                None => MoveError::NoTarget(NoSuccessor::NotConnected { node }),
            });
        }
        let facts = postgres.facts().await?;
        let now = facts.standbys.iter().find(|standby| standby.name == target.name);
        missing_bytes = now.map(|standby| end.0.saturating_sub(standby.replayed(facts.written).0));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use pgcm_postgres::{
        facts::LocalFacts,
        observer::{PostgresError, Receivers},
    };

    use super::*;

    const MB: u64 = 1 << 20;

    fn behind(replay_lag_bytes: u64) -> Standby {
        Standby {
            name: "pg02".to_owned(),
            address: None,
            state: "streaming".to_owned(),
            sync_state: "quorum".to_owned(),
            replay_lag_bytes,
        }
    }

    /// A primary that had written 10 MB when clients were held. pg02 lacked 2 MB. Before each answer others write 5 MB
    /// more, and pg02 replays this much.
    struct Busy {
        replays: u64,
        is_connected: bool,
        answers: AtomicU64,
    }

    impl LocalPostgres for Busy {
        async fn end_receivers(&self, _: &[String], _: Lsn) -> Result<Receivers, PostgresError> {
            Ok(Receivers::default())
        }

        async fn facts(&self) -> Result<LocalFacts, PostgresError> {
            let answers = self.answers.fetch_add(1, Ordering::Relaxed) + 1;
            let (written, replayed) = (10 * MB + 5 * MB * answers, 8 * MB + self.replays * answers);
            let standbys = self.is_connected.then(|| behind(written - replayed));
            Ok(LocalFacts {
                in_recovery: false,
                writable: true,
                timeline: 3,
                written: Lsn(written),
                system_identifier: String::new(),
                streams: false,
                started_at: None,
                standbys: standbys.into_iter().collect(),
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_target_needs_what_clients_wrote_and_not_what_others_write_meanwhile() {
        let wait = async |replays: u64, is_connected: bool, limit: Duration| {
            let postgres = Busy { replays, is_connected, answers: AtomicU64::new(0) };
            let poller = Poller::new(limit, COMPLETE_POLL_INTERVAL);
            let waited = until_complete(&postgres, &behind(2 * MB), Lsn(10 * MB), poller).await;
            (waited, postgres.answers.into_inner())
        };
        let (complete, answers) = wait(MB, true, COMPLETE_WITHIN).await;
        complete.expect("it has replayed 2 MB");
        assert_eq!(answers, 2);
        let brief = Duration::from_millis(50);
        let late = wait(0, true, brief).await.0.expect_err("it replays nothing");
        assert!(late.to_string().starts_with("pg02 still has 2 MB of WAL"), "{late}");
        let lost = wait(0, false, brief).await.0.expect_err("it is gone");
        assert!(matches!(lost, MoveError::NoTarget(NoSuccessor::NotConnected { .. })), "{lost}");
        assert!(
            pgcm_system::error::chain(&lost).to_string().contains("if its Postgres runs"),
            "{lost}"
        );
    }
}
