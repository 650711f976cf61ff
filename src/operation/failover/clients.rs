//! Holds clients during the move, and terminates transactions that block that, if the operator asked for it.

use std::time::Duration;

use pgcm_system::error::chain;
use tokio::time::{Instant, sleep_until};

use crate::{
    model::{Primary, Stage},
    operation::{
        failover::{Failover, check::Checked, migrate::Moved},
        held_clients::{HeldClients, Limits},
        pipeline::{Leftover, StepError},
        progress::Event,
    },
    shutdown::Stop,
};

/// Limit for each question. Clients wait during this time.
const LIMIT: Duration = Duration::from_secs(2);
/// Limit for a terminate request. It is longer than the agent's query takes (unless `postgres.query-timeout`
/// was raised), because the report must name what was terminated.
const TERMINATE: Duration = Duration::from_secs(4);
/// Interval between two rounds. A later tier can bring new transactions.
const AGAIN: Duration = Duration::from_millis(300);

impl Failover {
    pub(super) async fn pause(&self, checked: &Checked) -> Result<(), StepError> {
        let super::FailoverOptions { pause_timeout, pause_expiry, resume_timeout, .. } =
            self.options;
        let limits = Limits { pause_timeout, pause_expiry, resume_timeout };
        let held = self.held.get_or_init(|| HeldClients::new(&checked.agents, limits));
        let noted = self.note(Stage::Pause).await;
        noted.map_err(|error| StepError::failed(chain(&error).to_string()))?;
        let (switch, done) = Stop::new();
        let holding = async {
            let result = held.pause(&self.run).await;
            let _ = switch.send(true);
            result
        };
        tokio::join!(holding, self.terminate_blockers(checked, held, done)).0
    }

    pub(super) async fn follow(
        &self,
        checked: &Checked,
        held: &HeldClients,
        new: &Primary,
    ) -> Result<(), StepError> {
        self.await_standby(checked, new).await;
        held.follow(&self.run, new.address).await
    }

    /// If the primary may have changed, each PgBouncer first follows the new one.
    pub(super) async fn undo_pause(
        &self,
        held: &HeldClients,
        moved: Option<&Moved>,
    ) -> Vec<Leftover> {
        let new = moved.and_then(Moved::new_primary).filter(|_| held.are_waiting());
        if let Some((checked, new)) = self.checked.get().zip(new) {
            self.await_standby(checked, new).await;
        }
        held.undo(&self.run, moved.and_then(Moved::primary).map(|primary| primary.address)).await
    }

    /// Terminates transactions that block the pause, once the pause has lasted `terminate_after`. Only
    /// transactions that have been open for as long are terminated. Repeats until `done`. A round that has
    /// begun is always completed, so that its result is reported.
    async fn terminate_blockers(&self, checked: &Checked, held: &HeldClients, mut done: Stop) {
        let Some(after) = self.options.terminate_after else { return };
        let mut due = held.began + after;
        loop {
            tokio::select! {
                biased;
                () = done.wait() => return,
                () = sleep_until(due) => {}
            }
            let blockers = held.blockers(LIMIT).await;
            if !blockers.is_empty() {
                let peer = &checked.supervise.peer;
                match peer.terminate(self.run.claim(), blockers, after, TERMINATE).await {
                    Ok(ended) => self.add_terminated(ended),
                    Err(error) => {
                        let reason = &error.to_string();
                        self.run.progress.report(&Event::NotTerminated { reason });
                    }
                }
            }
            due = Instant::now() + AGAIN;
        }
    }
}
