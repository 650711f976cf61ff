//! Carries out one interruption: brings a failover to its point, strikes, and judges.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use pgcm_testing::{ends, equal, eventually};

use crate::{
    aftermath::{Timing, is_told, is_true, judge, next_works, recovers},
    coordinator::Coordinator,
    expiry::Following,
    limits::{Limit, Limits, outage},
    matrix::{Cell, Place, Point, Way, Who},
    outcomes, overtake,
    relay::When,
    snare::Snare,
    stage::Stage,
    strike::strike,
    writers::Writers,
};

pub(crate) struct Passed {
    /// The exit code of the failover, or -1 if it was killed.
    pub(crate) code: i32,
    pub(crate) timings: Vec<Timing>,
}

pub(crate) enum Problem {
    /// The failover stopped before it was interrupted.
    Early(String),
    Wrong(String),
}

impl From<String> for Problem {
    fn from(cause: String) -> Self {
        Self::Wrong(cause)
    }
}

/// Interrupts a failover on `stage`. After an error or a panic, the stage is of no more use.
pub(crate) async fn run(cell: Cell, limits: Limits, stage: &mut Stage) -> Result<Passed, Problem> {
    stage.becomes_whole("before the failover").await;
    let primary = stage.director.primary().expect("it is whole");
    let writers = Writers::start(&stage.ports(), &cell.name());
    writers.all_commit("before the failover").await;
    let following = Following::another_than(primary, stage);
    let mut timings = Vec::new();

    if cell.way == Way::FailPromotion {
        // At some points the promotion is not held.
        stage.director.fail_promotion();
    }
    stage.net.pretend_older(cell.point.has_older_agents());
    let mut snare = arm(cell.point.first(), cell.point.step, stage, primary);
    let target = Who::Target.agent(primary);
    let prepared = stage.net.answers(&target, "prepare");
    let mut coordinator = stage.coordinator(limits);
    timings.extend(reach(cell.point, stage, &snare, &mut coordinator).await?);
    if cell.point.step == "prepare" {
        // Both nodes are asked at once, and only the call to the primary is held.
        let answers = async || stage.net.answers(&target, "prepare") > prepared;
        eventually("the target is prepared", answers).await;
    }
    if cell.point.stopped.is_some() {
        snare = stop(cell.point, stage, primary, &snare, &mut coordinator).await?;
    }
    let struck = Instant::now();
    let ended = strike(cell, stage, primary, &snare, &mut coordinator).await?;
    if has_left(cell, &coordinator, struck, ended.0) {
        return Err(early(&coordinator));
    }
    timings.push(Timing::since(struck, "the failover ends", Duration::from_secs(30)));

    stage.director.obey();
    timings.extend(recovers(cell, stage, &writers, &snare).await);
    let expiry = limits.short(Limit::Expiry);
    let excused = expiry.and_then(|expiry| following.too_late_for(&coordinator, expiry));
    if cell.way == Way::Overtaken {
        overtake::run(cell.point, stage, &snare).await?;
    }
    is_true(&ended, cell, primary, stage)?;
    outcomes::judge(cell, ended.0)?;
    if cell.point.is_on_record() {
        let told = async || is_told(&stage.status().await?, cell, coordinator.pid, ended.0);
        eventually("`pgcm status` says what happened", told).await;
    }
    next_works(stage).await?;
    let took = judge(cell, stage, writers, excused).await?;
    if cell.way != Way::Outlast {
        let goal = expiry.unwrap_or(outage()) + Duration::from_secs(2);
        timings.push(Timing { what: "the longest wait of a client", took, goal });
    }
    Ok(Passed { code: ended.0, timings })
}

/// Holds the failover at `place` in `step`. If nothing can be held there, holds its next call, so that the
/// failover cannot run away from a slow test.
fn arm(place: Place, step: &str, stage: &Stage, primary: &str) -> Arc<Snare> {
    let hold = |who: Who, call, when| stage.net.hold(&who.agent(primary), call, when);
    match (place, step) {
        (Place::Call(who, call, when), _) => hold(who, call, when),
        (Place::Moving, _) => stage.director.hold(),
        (Place::Locked, _) => hold(Who::Primary, "prepare", When::Before),
        (Place::Begins, "resume") => hold(Who::Primary, "unmigrate", When::Before),
        // The checks make the same call.
        (Place::Begins, _) => {
            stage.net.hold_after("migrate", &Who::Target.agent(primary), "health")
        }
    }
}

/// Waits until the failover is at the point where it is held first.
async fn reach(
    point: Point,
    stage: &Stage,
    snare: &Snare,
    coordinator: &mut Coordinator,
) -> Result<Option<Timing>, Problem> {
    let log = coordinator.log.clone();
    let there = async {
        match point.first() {
            Place::Locked => {
                while !stage.is_locked().await {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            Place::Begins => log.shows("failover.step.begin", Some(point.step)).await,
            Place::Call(..) | Place::Moving => {
                ends("the failover gets there", snare.catches()).await
            }
        }
        if !point.first().is_exact() || !point.is_on_record() {
            return None;
        }
        let held = Instant::now();
        let noted = async || equal(stage.noted_step().await, Some(point.step.to_owned()));
        eventually("the lock shows the present step", noted).await;
        Some(Timing::since(held, "the lock shows the present step", Duration::from_secs(1)))
    };
    let either = async {
        tokio::select! {
            timing = there => Some(timing),
            () = log.shows("failover.step.fail", None) => None,
            _ = coordinator.exits() => None,
        }
    };
    ends("the failover reaches the interruption", either).await.ok_or_else(|| early(coordinator))
}

/// Asks the failover to stop, and waits until its undo reaches the point of the interruption.
async fn stop(
    point: Point,
    stage: &Stage,
    primary: &str,
    held: &Snare,
    coordinator: &mut Coordinator,
) -> Result<Arc<Snare>, Problem> {
    let (snare, log) = (arm(point.place, point.step, stage, primary), coordinator.log.clone());
    coordinator.signal(Signal::SIGTERM);
    let caught = async {
        log.shows("failover.undo.begin", Some(point.step)).await;
        held.release();
        snare.catches().await;
    };
    let either = async {
        tokio::select! {
            () = caught => true,
            _ = coordinator.exits() => false,
        }
    };
    match ends("the undo reaches the interruption", either).await {
        true => Ok(snare),
        false => Err(early(coordinator)),
    }
}

/// Whether the failover, which ended with `code`, had left the point by itself when it was `struck`.
fn has_left(cell: Cell, coordinator: &Coordinator, struck: Instant, code: i32) -> bool {
    let before = |event, step| coordinator.log.time_of(event, step).is_some_and(|at| at < struck);
    let step = Some(cell.point.step);
    let logged = match cell.point.stopped {
        Some(_) => before("failover.undo.end", step) || before("failover.undo.fail", step),
        None => {
            let has_ended = cell.point.place.is_exact() && before("failover.step.end", step);
            has_ended || before("failover.step.fail", None)
        }
    };
    logged || cell.way.kills_coordinator() && code != -1
}

fn early(coordinator: &Coordinator) -> Problem {
    Problem::Early(format!(
        "it went on before it was interrupted: {}",
        coordinator.log.why_stopped()
    ))
}
