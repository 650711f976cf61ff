//! The first commits on the new primary: whether they are on a standby too, and when they can end.

use std::time::Duration;

use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use crate::{
    model::{Check, Stage},
    operation::{
        driver::run::Run,
        primary_stop::{PrimaryStop, budget},
    },
    rpc::{PeerError, agent::supervise, pb},
};

/// Limit for the answer of the new primary, once it is known that commits end there.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// A task that returns when the new primary had its synchronous standbys.
pub(super) type StandbyWait = JoinHandle<Result<Instant, PeerError>>;

impl PrimaryStop {
    /// Keeps clients waiting until no commit on the new primary can end without a synchronous standby, if it was promoted
    /// without one. At most `synchronous-wait`, and never beyond the pause.
    ///
    /// That standby may still be connecting. Then the pools log in meanwhile, and commits wait for it in Postgres.
    pub(super) async fn await_demand(&self, run: &Run) {
        let (Ok(checked), Some(new)) = (run.checked(), self.new_primary(run)) else { return };
        let Some(agent) = supervise(&checked.agents, &new.name) else { return };
        let (limit, begun) = (run.options.synchronous_wait.min(budget(run)), Instant::now());
        if !checked.manager.promotes_alone() || limit.as_millis() == 0 {
            return self.measure_commits(run);
        }
        run.awaiting(Stage::Follow, &[agent.peer.name().to_owned()]);
        let copied =
            pb::CommitsRequest { attempt: Some(run.claim()), copied: true, ..Default::default() };
        match agent
            .peer
            .commits(pb::CommitsRequest { demanded: true, ..copied.clone() }, limit)
            .await
        {
            Ok(answer) if answer.is_pending => {
                let (peer, left) = (agent.peer.clone(), limit.saturating_sub(begun.elapsed()));
                let waited =
                    async move { peer.commits(copied, left).await.map(|_| Instant::now()) };
                *self.standby.lock().await = Some(tokio::spawn(waited));
            }
            Ok(_) => {}
            Err(error) => self.continue_alone(run, &error),
        }
    }

    /// Waits for the standby that was still connecting when clients continued, for the rest of `synchronous-wait`.
    pub(super) async fn await_standby(&self, run: &Run) {
        // If a signal cancels this wait, the undo continues it.
        let mut standby = self.standby.lock().await;
        let Some(task) = standby.as_mut() else { return };
        let answer = task.await;
        *standby = None;
        match answer {
            Ok(Ok(at)) => run.facts.lock().commits_at = Some(at),
            Ok(Err(error)) => self.continue_alone(run, &error),
            Err(_) => {}
        }
    }

    /// Warns that no synchronous standby was seen in time, because of this `error`.
    fn continue_alone(&self, run: &Run, error: &PeerError) {
        let words = format!(
            "clients continued although {} may have had too few synchronous standbys, so commits were on fewer machines, or \
             waited for a standby: {error}",
            self.new_primary(run).map(|it| it.name).unwrap_or_default()
        );
        run.add([Check::SyncAfterMove.warn(words, "")]);
        self.measure_commits(run);
    }

    /// Begins to measure how long commits still wait in Postgres.
    fn measure_commits(&self, run: &Run) {
        let (Ok(checked), Some(new)) = (run.checked(), self.new_primary(run)) else { return };
        let Some(agent) = supervise(&checked.agents, &new.name) else { return };
        let (peer, limit) = (agent.peer.clone(), run.options.verify_timeout);
        let request = pb::CommitsRequest { attempt: Some(run.claim()), ..Default::default() };
        let measured = tokio::spawn(async move {
            let begun = Instant::now();
            let answer = peer.commits(request, limit).await;
            // After the limit they still wait. An older agent refuses at once.
            answer.map_or(begun.elapsed() >= limit, |it| it.waited).then(Instant::now)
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
