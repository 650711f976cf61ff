//! Finds out which node is the primary after a stop that was begun, but not confirmed.

use tokio::time::{Instant, sleep};

use crate::{
    manager::{SETTLE_LIMIT, profile::Advice},
    model::{Primary, Stage, finding::joined},
    operation::{
        driver::{
            check::Checked,
            pipeline::Leftover,
            run::{CALL_GRACE, Run},
        },
        primary_stop::RETRY,
    },
    rpc::{Peer, PeerError, agent::supervise},
};

/// Waits for any primary, at most until the pause expires, and notes it as the new one.
pub(super) async fn note_primary(run: &Run) -> Vec<Leftover> {
    let (Ok(checked), Ok(held)) = (run.checked(), run.held()) else { return Vec::new() };
    match settle(run, checked, held.deadline().max(Instant::now() + RETRY)).await {
        Ok(primary) => {
            run.facts.lock().new_primary = Some(primary);
            Vec::new()
        }
        Err(reason) => vec![Leftover::new(
            format!("which node is the primary is not known: {reason}"),
            format!("run `pgcm status`, and {}", checked.manager.advice(Advice::Look)),
        )],
    }
}

/// Finds the primary. If the supervise on that node answers, its answer decides: others may not see yet
/// that a demotion has begun.
async fn settle(run: &Run, checked: &Checked, until: Instant) -> Result<Primary, String> {
    let mut unconfirmed_since = None;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let call = |peer: Peer| async move { peer.settle(run.claim(), left, left + RETRY).await };
        let errors = match run.first_success(Stage::Migrate, checked, None, call).await {
            Ok(primary) => match confirm(run, checked, primary, until).await {
                Ok((primary, true)) => return Ok(primary),
                // Only this agent may know that a move has been requested. It may be starting again.
                Ok((primary, false)) => {
                    let since: Instant = *unconfirmed_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= SETTLE_LIMIT || Instant::now() + RETRY >= until {
                        return Ok(primary);
                    }
                    sleep(RETRY).await;
                    continue;
                }
                Err(error) => vec![error],
            },
            Err(errors) => errors,
        };
        let overtaken = errors.iter().all(|error| matches!(error, PeerError::Stale { .. }));
        if overtaken || Instant::now() + RETRY >= until {
            return Err(joined(&errors).unwrap_or_default());
        }
        sleep(RETRY).await;
    }
}

/// Asks the supervise on `primary` itself. Returns `primary` and false if that does not answer.
async fn confirm(
    run: &Run,
    checked: &Checked,
    primary: Primary,
    until: Instant,
) -> Result<(Primary, bool), PeerError> {
    let Some(agent) = supervise(&checked.agents, &primary.name) else { return Ok((primary, true)) };
    let left = until.saturating_duration_since(Instant::now()).min(CALL_GRACE);
    match agent.peer.settle(run.claim(), left, left + RETRY).await {
        Ok(own) => Ok((own, true)),
        Err(PeerError::Unreachable { .. }) => Ok((primary, false)),
        // A slow machine may be in the middle of its demotion, so its answer is worth the whole pause.
        Err(PeerError::TimedOut { .. }) if primary.name != checked.primary.name => {
            Ok((primary, false))
        }
        Err(error) => Err(error),
    }
}
