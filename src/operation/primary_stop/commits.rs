//! The first commits on the new primary: whether they are on a standby too, and when they can end.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::{
    model::{Check, Stage},
    operation::{
        driver::run::Run,
        primary_stop::{PrimaryStop, budget},
    },
    rpc::agent::supervise,
};

/// Limit for the answer of the new primary, once it is known that commits end there.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

impl PrimaryStop {
    /// Keeps clients waiting until the new primary has a synchronous standby, if it was promoted without one. At most
    /// `synchronous-wait`, and never beyond the pause. Then begins to measure how long commits still wait in Postgres.
    pub(super) async fn await_standby(&self, run: &Run) {
        let (Ok(checked), Some(new)) = (run.checked(), self.new_primary(run)) else { return };
        let Some(agent) = supervise(&checked.agents, &new.name) else { return };
        let limit = run.options.synchronous_wait.min(budget(run));
        if checked.manager.promotes_alone() && limit.as_millis() > 0 {
            run.awaiting(Stage::Follow, &[agent.peer.name().to_owned()]);
            match agent.peer.commits(run.claim(), true, limit).await {
                Ok(_) => return,
                Err(error) => {
                    let words = format!(
                        "clients continued although {} may have had too few synchronous standbys, so commits were on \
                         fewer machines, or waited for a standby: {error}",
                        new.name
                    );
                    run.add([Check::SyncAfterMove.warn(words, "")]);
                }
            }
        }
        let (peer, attempt, limit) = (agent.peer.clone(), run.claim(), run.options.verify_timeout);
        let measured = tokio::spawn(async move {
            let begun = Instant::now();
            let waited = peer.commits(attempt, false, limit).await;
            // After the limit they still wait. An older agent refuses at once.
            waited.unwrap_or(begun.elapsed() >= limit).then(Instant::now)
        });
        *self.commits.lock() = Some(measured);
    }

    /// Notes in the report when commits could complete. Call it once a standby is synchronous, or that wait is over.
    pub(in crate::operation) async fn note_commits(&self, run: &Run) {
        let measured = self.commits.lock().take();
        if let Some(measured) = measured
            && let Ok(Ok(Some(at))) = timeout(ANSWER_LIMIT, measured).await
        {
            run.facts.lock().commits_at = Some(at);
        }
    }
}
