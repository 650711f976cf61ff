//! The checks about time: whether the pause is long enough for the move, and for how long clients would wait.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{
    model::{
        Check, Effect, Finding,
        change::{Entry, expected},
        prediction::Prediction,
    },
    operation::{
        driver::{pipeline::StepError, run::Run},
        primary_stop::{budget, least_budget},
    },
    rpc::agent::supervises,
    store::history,
};

/// A slower answer does not show the time of the network.
const ROUND_TRIP_LIMIT: Duration = Duration::from_millis(500);

/// Runs `check`. Also refuses if `pause-expiry` is too short for a move, even if the pause itself takes no time, or if
/// clients would wait for longer than the operator allows.
pub(in crate::operation) async fn check_with_time(
    run: &Run,
    check: impl Future<Output = Result<(), StepError>>,
) -> Result<(), StepError> {
    let past = timeout(run.options.health_check_timeout, history::read(&run.store));
    let (checked, past) = tokio::join!(check, past);
    // The operation also works without the durations of past ones.
    let past = past.ok().and_then(Result::ok).map(|it| it.1).unwrap_or_default();
    run.facts.lock().expected = expected(&past);
    let prediction = predict(run, &past).await;
    let too_long =
        prediction.as_ref().zip(run.options.max_wait).and_then(|(it, most)| too_long(it, most));
    run.facts.lock().prediction = prediction;
    let refusals = too_long.into_iter().chain(too_short(run));
    refusals.fold(checked, |checked, finding| checked.and(Err(run.refusal(finding))))
}

/// The wait of clients in a move of the cluster that the checks saw. `None` if no standby would be promoted.
async fn predict(run: &Run, past: &[Entry]) -> Option<Prediction> {
    let agents = run.agents().filter(|_| run.operation.has(Effect::Promotion))?;
    let round_trips = supervises(&agents).map(|agent| async {
        // On a busy machine a single call can be slow by accident.
        let mut best = agent.peer.round_trip(ROUND_TRIP_LIMIT).await?;
        for _ in 0..2 {
            best = best.min(agent.peer.round_trip(ROUND_TRIP_LIMIT).await?);
        }
        Some(best)
    });
    let mut round_trips = Vec::from_iter(join_all(round_trips).await.into_iter().flatten());
    round_trips.sort();
    // This process may run on one of the nodes, and another node may be far away without taking part.
    let round_trip = round_trips.get(round_trips.len() / 2).copied().unwrap_or_default();
    let costs = Vec::from_iter(agents.iter().map(|it| &it.inventory.costs));
    Some(Prediction::new(&costs, round_trip, past))
}

fn too_long(prediction: &Prediction, most: Duration) -> Option<Finding> {
    let (wait, largest) = (Duration::from_millis(prediction.wait_ms), prediction.parts.first()?);
    let words = format!(
        "clients would wait about {wait:?}, and --max-wait is {most:?}; the largest part, {}ms, is {}",
        largest.ms, largest.what
    );
    (wait > most).then(|| Check::MaxWait.refuse(words, "raise --max-wait, or reduce that part"))
}

fn too_short(run: &Run) -> Option<Finding> {
    let (budget, least) = (budget(run), least_budget(run));
    let words = format!(
        "pause-expiry ({:?}) leaves {budget:?} for the move, but past moves took so long that it needs at least {least:?}",
        run.options.pause_expiry
    );
    (budget < least).then(|| Check::MoveTime.refuse(words, "raise failover.pause-expiry"))
}
