//! The first commits on the new primary: whether they are on a standby too, and when they can end.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::{
    model::{Check, Primary, Stage},
    operation::failover::{Failover, check::Checked},
    rpc::agent::supervises,
};

/// Limit for the answer of the new primary, once it is known that commits end there.
const LAST_LOOK: Duration = Duration::from_secs(1);

impl Failover {
    /// Keeps clients waiting until the `new` primary has a synchronous standby, if it was promoted without one. At most
    /// `synchronous-wait`, and never beyond the pause. Then begins to measure how long commits still wait in Postgres.
    pub(super) async fn await_standby(&self, checked: &Checked, new: &Primary) {
        let Some(agent) = supervises(&checked.agents).find(|it| it.host == new.name) else {
            return;
        };
        let limit = self.options.synchronous_wait.min(self.move_budget());
        if checked.manager.promotes_alone() && limit.as_millis() > 0 {
            self.run.awaiting(Stage::Follow, &[agent.peer.name().to_owned()]);
            match agent.peer.commits(self.run.claim(), true, limit).await {
                Ok(_) => return,
                Err(error) => {
                    let words = format!(
                        "clients continued although {} may have had too few synchronous standbys, so commits were on \
                         fewer machines, or waited for a standby: {error}",
                        new.name
                    );
                    self.observed.lock().findings.push(Check::SyncAfterMove.warn(words, "").into());
                }
            }
        }
        let (agent, attempt, limit) =
            (agent.clone(), self.run.claim(), self.options.verify_timeout);
        let measured = tokio::spawn(async move {
            let begun = Instant::now();
            let waited = agent.peer.commits(attempt, false, limit).await;
            // After the limit they still wait. An older agent refuses at once.
            waited.unwrap_or(begun.elapsed() >= limit).then(Instant::now)
        });
        *self.commits.lock() = Some(measured);
    }

    /// Notes when commits could end. Call it when a standby is synchronous, or when the wait for one is over.
    pub(super) async fn note_commits(&self) {
        let measured = self.commits.lock().take();
        if let Some(measured) = measured
            && let Ok(Ok(Some(at))) = timeout(LAST_LOOK, measured).await
        {
            self.commits_at.get_or_init(|| at);
        }
    }
}
