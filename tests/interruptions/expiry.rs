//! Checks whether a pause expired before all PgBouncers followed the new primary. Only then may clients see
//! errors.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use pgcm::pgbouncer::Console;
use tokio::{task::JoinHandle, time::sleep};

use crate::{
    coordinator::Coordinator,
    director::Director,
    stage::{Stage, points_to},
    support::pgbouncer::Pgbouncer,
};

const LOOK: Duration = Duration::from_millis(50);

/// Watches until all PgBouncers follow a different primary.
pub(crate) struct Following {
    before: &'static str,
    director: Arc<Director>,
    seen_at: Arc<OnceLock<Instant>>,
    watch: JoinHandle<()>,
}

impl Following {
    pub(crate) fn another_than(before: &'static str, stage: &Stage) -> Self {
        let consoles: Vec<Console> = stage.pgbouncers.iter().map(Pgbouncer::console).collect();
        let seen_at = Arc::<OnceLock<Instant>>::default();
        let (seen, director) = (seen_at.clone(), stage.director.clone());
        let watch = tokio::spawn(async move {
            let address = loop {
                match director.primary().filter(|primary| *primary != before) {
                    Some(primary) => break director.node(primary).address,
                    None => sleep(LOOK).await,
                }
            };
            for console in &consoles {
                while points_to(console, address).await.is_err() {
                    sleep(LOOK).await;
                }
            }
            seen.get_or_init(Instant::now);
        });
        Self { before, director: stage.director.clone(), seen_at, watch }
    }

    /// The time in which clients of that attempt may have seen errors: from the `expiry` of its pause until now.
    /// None if the primary did not move, or if all PgBouncers followed in time.
    pub(crate) fn too_late_for(
        &self,
        coordinator: &Coordinator,
        expiry: Duration,
    ) -> Option<Range<Instant>> {
        let expires = coordinator.log.time_of("failover.step.begin", Some("pause"))? + expiry;
        let has_moved = self.director.primary() != Some(self.before);
        let is_late = has_moved && self.seen_at.get().is_none_or(|at| *at > expires);
        is_late.then(|| expires..Instant::now())
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        self.watch.abort();
    }
}
