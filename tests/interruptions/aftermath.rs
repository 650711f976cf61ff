//! What must be true after an interruption.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use pgcm_testing::{ends, eventually};
use serde_json::Value;

use crate::{
    matrix::{Cell, Way},
    snare::Snare,
    stage::{HOSTS, Stage},
    writers::{self, Writers},
};

/// How long something took, and how long it should take on an idle machine.
pub(crate) struct Timing {
    pub(crate) what: &'static str,
    pub(crate) took: Duration,
    pub(crate) goal: Duration,
}

impl Timing {
    pub(crate) fn since(began: Instant, what: &'static str, goal: Duration) -> Self {
        Self { what, took: began.elapsed(), goal }
    }
}

/// Clients commit while the network is still cut. Once it is restored, nothing is left behind.
pub(crate) async fn recovers(
    cell: Cell,
    stage: &Stage,
    writers: &Writers,
    held: &Snare,
) -> Vec<Timing> {
    let mut timings = Vec::new();
    eventually("a node is promoted", async || stage.director.primary()).await;
    let promoted = Instant::now();
    writers.all_commit("after the interruption").await;
    if cell.way == Way::Outlast {
        let what = "clients reach a late primary";
        timings.push(Timing::since(promoted, what, Duration::from_secs(2)));
    }
    stage.mend();
    let mended = Instant::now();
    if cell.way != Way::Overtaken {
        ends("the call that was held is answered", held.is_through()).await;
    }
    stage.becomes_whole("after the interruption").await;
    timings.push(Timing::since(mended, "nothing is left behind", Duration::from_secs(15)));
    // After this, no error that the interruption caused is still on its way to a client.
    writers.all_commit("once the cluster is whole").await;
    timings
}

/// The coordinator's exit code and report must match what happened.
pub(crate) fn is_true(
    (status, printed): &(i32, String),
    cell: Cell,
    before: &str,
    stage: &Stage,
) -> Result<(), String> {
    if cell.way.kills_coordinator() {
        return if *status == -1 { Ok(()) } else { Err(format!("killed, it ended with {status}")) };
    }
    let report: Value = serde_json::from_str(printed)
        .map_err(|error| format!("it ended with {status} and no report ({error}): {printed}"))?;
    let moved = stage.director.primary() != Some(before);
    let told = report["new_primary"]["name"].as_str();
    let knows = told.is_some() && told == stage.director.primary();
    let fits = match status {
        0 => moved && knows && report["stopped"].is_null(),
        3 | 4 | 6 => !moved && report["leftovers"].as_array().is_some_and(Vec::is_empty),
        7 => knows || report["leftovers"].to_string().contains("is not known"),
        _ => false,
    };
    let agrees = report["exit_code"] == *status;
    if fits && agrees { Ok(()) } else { Err(format!("moved: {moved}, but it told {report}")) }
}

/// `pgcm status` must show the result of the failover, which ended with `code`.
pub(crate) fn is_told(status: &Value, cell: Cell, pid: u32, code: i32) -> Result<(), String> {
    let last = &status["last_failover"];
    let holder = format!("ops, process {pid}");
    let of_this = last["holder"] == holder || cell.way == Way::Overtaken;
    let expected = match code {
        _ if cell.way == Way::Overtaken => "done",
        0 => "done",
        6 => "put_back",
        7 => "needs_hands",
        _ => "unfinished",
    };
    let outcome = last["outcome"].as_str().unwrap_or_default();
    let fits = outcome == expected || cell.way.hides_the_end() && outcome == "unfinished";
    let died = matches!(cell.way, Way::Kill | Way::Outlast);
    let step = !died || !cell.point.place.is_exact() || last["step"] == cell.point.step;
    if of_this && fits && step {
        return Ok(());
    }
    Err(format!("{holder} ended with {code}, but the last failover is {last}"))
}

pub(crate) async fn next_works(stage: &Stage) -> Result<(), String> {
    let before = stage.director.primary();
    let mut next = stage.other_coordinator();
    let (status, stdout) = next.ends().await;
    if status != 0 || stage.director.primary() == before {
        return Err(format!("the next failover ended with {status}: {}", next.log.why_stopped()));
    }
    let report: Value = serde_json::from_str(&stdout).map_err(|error| error.to_string())?;
    let steps = report["steps"].as_array().cloned().unwrap_or_default();
    let has_point =
        |step: &Value| crate::matrix::POINTS.iter().any(|point| step["step"] == point.step);
    match steps.iter().find(|step| !has_point(step)) {
        None => Ok(()),
        Some(step) => Err(format!("nothing is interrupted in the step {step}")),
    }
}

/// Compares what the clients saw with what is stored. During `excused` they had no primary.
/// Returns their longest wait.
pub(crate) async fn judge(
    cell: Cell,
    stage: &Stage,
    writers: Writers,
    excused: Option<Range<Instant>>,
) -> Result<Duration, String> {
    let (longest, rows, errors) = writers.stop().await;
    let primary = stage.director.primary().ok_or("nobody is promoted")?;
    let client = stage.director.client(primary).await.map_err(|error| error.to_string())?;
    let stored = writers::stored(&client).await?;
    let lost = rows.difference(&stored).count();
    if lost > 0 {
        return Err(format!("{lost} of {} acknowledged commits are lost", rows.len()));
    }
    let paused = stage.paused().await;
    if !paused.is_empty() {
        return Err(format!("{paused:?} of {HOSTS:?} are paused"));
    }
    let is_excused = |at: Instant| excused.as_ref().is_some_and(|time| time.contains(&at));
    match errors.into_iter().find(|(_, at)| !is_excused(*at)) {
        Some((error, _)) if !cell.way.kills_pgbouncer() => Err(format!("a client saw {error}")),
        _ => Ok(longest),
    }
}
