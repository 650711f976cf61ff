//! A call of a dead failover arrives after another failover has begun. It must have no effect.

use std::time::Duration;

use pgcm_testing::ends;

use crate::{
    aftermath::next_works,
    matrix::{Place, Point},
    snare::Snare,
    stage::{HOSTS, Stage},
};

/// Time for an effect that comes after the answer to the call.
const AFTERWARDS: Duration = Duration::from_millis(600);

/// `call` holds the call of the dead failover, which was at `point`.
pub(crate) async fn run(point: Point, stage: &Stage, call: &Snare) -> Result<(), String> {
    match point.place {
        Place::Call(_, "follow" | "resume" | "unmigrate", _) => ends_nothing(stage, call).await,
        _ => begins_nothing(stage, call).await,
    }
}

/// The call would pause clients or move the primary. It arrives after another failover is complete.
async fn begins_nothing(stage: &Stage, call: &Snare) -> Result<(), String> {
    next_works(stage).await?;
    stage.becomes_whole("after the other failover").await;
    let primary = stage.director.primary();
    arrives(call).await;
    let (paused, now) = (stage.paused().await, stage.director.primary());
    if paused.is_empty() && now == primary {
        return Ok(());
    }
    took_effect(&format!(
        "{paused:?} hold their clients, {primary:?} was the primary and {now:?} is"
    ))
}

/// The call would end what the dead failover had begun. It arrives while another failover holds all clients
/// and moves the primary.
async fn ends_nothing(stage: &Stage, call: &Snare) -> Result<(), String> {
    let moving = stage.director.hold();
    let mut other = stage.other_coordinator();
    ends("another failover moves the primary", moving.catches()).await;
    arrives(call).await;
    let (paused, constrained) = (stage.paused().await, stage.director.has_constraint());
    if paused != HOSTS || !constrained {
        let what =
            format!("only {paused:?} hold their clients, the constraint is there: {constrained}");
        return took_effect(&what);
    }
    moving.release();
    match other.ends().await {
        (0, _) => {
            stage.becomes_whole("after the other failover").await;
            Ok(())
        }
        (status, printed) => Err(format!("the other failover ended with {status}: {printed}")),
    }
}

async fn arrives(call: &Snare) {
    call.release();
    ends("the late call is answered", call.is_through()).await;
    tokio::time::sleep(AFTERWARDS).await;
}

fn took_effect(what: &str) -> Result<(), String> {
    Err(format!("a call of the attempt before took effect: {what}"))
}
