//! Does all the work of a stop that can be done while clients still work.

use std::time::Duration;

use futures_util::StreamExt;
use pgcm_system::span::millis;
use slog::info;
use tokio::time::Instant;

use crate::{
    model::{Effect, Stage},
    operation::driver::{
        check::Checked,
        pipeline::StepError,
        run::{CALL_GRACE, Run},
    },
    rpc::{
        agent::{Agent, supervise, supervises},
        pb,
    },
};

/// The final preparation gets at least this long, even if the first one has used up `prepare-timeout`.
const LEAST_FINAL: Duration = Duration::from_secs(2);

/// Makes the shutdown of the primary, the promotion of the target and its first queries short. Sessions that the replay
/// on the target waits for are terminated, because clients would wait for them too.
pub(in crate::operation) async fn prepare(run: &Run) -> Result<(), StepError> {
    let (checked, limit) = (run.checked()?, run.options.prepare_timeout);
    let nodes = [&checked.primary.name, &checked.target];
    let both = supervises(&checked.agents).filter(|agent| nodes.contains(&&agent.host));
    let first = async {
        let begun = Instant::now();
        let capable = ask(run, checked, both.map(AsRef::as_ref).collect(), limit, false).await?;
        Ok((capable, limit.saturating_sub(begun.elapsed())))
    };
    let warmed = async {
        warm(run, checked).await;
        Ok::<_, StepError>(())
    };
    let ((capable, left), ()) = tokio::try_join!(first, warmed)?;
    // One node has waited for the other, and the primary has become dirty again meanwhile.
    if let Err(error) = ask(run, checked, capable, left.max(LEAST_FINAL), true).await {
        info!(run.log, "the last preparation has failed, so clients may wait longer";
            "event" => "failover.prepare.late", "error" => error.reason);
    }
    Ok(())
}

/// Has these `agents` prepare their Postgres at the same time. Returns those that know a final preparation.
async fn ask<'a>(
    run: &Run,
    checked: &Checked,
    agents: Vec<&'a Agent>,
    limit: Duration,
    is_final: bool,
) -> Result<Vec<&'a Agent>, StepError> {
    let hastens =
        !run.options.synchronous_wait.is_zero() && checked.agents.iter().all(|it| it.drains);
    let mut calls = Vec::new();
    for agent in agents {
        let moves = agent.host == checked.primary.name && run.operation.has(Effect::Promotion);
        let target = if moves { checked.target.clone() } else { String::new() };
        let (attempt, timeout_ms) = (Some(run.claim()), millis(limit));
        let request = pb::PrepareRequest { attempt, timeout_ms, target, hastens, is_final };
        let call = async move { (agent, agent.peer.prepare(request, limit + CALL_GRACE).await) };
        calls.push((agent.peer.name().to_owned(), call));
    }
    let (mut answers, mut capable, mut errors) =
        (run.call_all(Stage::Prepare, calls), Vec::new(), Vec::new());
    while let Some((agent, (ended, result))) = answers.next().await {
        run.add_terminated(ended);
        capable.extend((result == Ok(true)).then_some(agent));
        errors.extend(result.err());
    }
    StepError::unless_empty(&errors).map(|()| capable)
}

/// Lets the target read the pages that the primary uses most, once for each attempt. The move works without that.
async fn warm(run: &Run, checked: &Checked) {
    let (limit, begun) = (run.options.warm_timeout, Instant::now());
    let is_due = run.operation.has(Effect::Promotion) && !limit.is_zero() && run.held().is_err();
    let Some(target) = supervise(&checked.agents, &checked.target).filter(|_| is_due) else {
        return;
    };
    let warmed = async {
        let databases = checked.supervise.peer.hot_pages(run.claim(), limit / 2).await?;
        let left = limit.saturating_sub(begun.elapsed());
        let request =
            pb::WarmRequest { attempt: Some(run.claim()), timeout_ms: millis(left), databases };
        target.peer.warm(request, left + CALL_GRACE).await
    };
    match warmed.await {
        Ok(pages) => run.facts.lock().warmed_pages = Some(pages).filter(|it| *it > 0),
        Err(error) => info!(run.log, "the target begins with the pages that it has";
            "event" => "failover.warm.fail", "error" => %error),
    }
}
