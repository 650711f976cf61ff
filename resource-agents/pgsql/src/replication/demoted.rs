//! Starts a demoted primary again as a standby.

use std::time::Duration;

use pgcm_postgres::pid_file::Phase;
use tokio::time::sleep;

use crate::{
    cib::{Cib, Node},
    context::Agent,
    failure::Failure,
    parameters::ReplicationMode,
    postgres::postmaster::Process,
    rejoin::divergent_wal,
    replication::candidate::second_copy,
    server::{
        launch, shutdown,
        unfinished::{self, Unfinished},
    },
};

/// How long a stopped primary may take to archive its last WAL.
const ARCHIVED_WITHIN: Duration = Duration::from_secs(60);
/// How long a monitor waits for that. Pacemaker runs the first one right after `demote`, usually while it promotes the
/// other node, but it plans nothing new until that monitor has ended.
const ARCHIVED_SOON: Duration = Duration::from_secs(2);
/// Next to a promotion, a demoted primary starts no earlier. Until then its start would take processors or WAL from its successor.
const SUCCESSOR_FIRST: Duration = Duration::from_millis(700);

/// Starts the stopped server as a standby of `candidate`.
pub(crate) async fn start_standby(agent: &Agent, candidate: Option<&Node>) -> Result<(), Failure> {
    let written = agent.postmaster.write_settings(&agent.standby_settings(candidate));
    agent.tolerate_exclusion(written)?;
    agent.postmaster.write_standby_signal()?;
    divergent_wal::set_unfinished_aside(agent);
    launch::start(agent).await?;
    Ok(())
}

/// Waits for the server that `demote` has started again after a crash. If its recovery takes long, this node may not
/// be promoted until it has ended.
pub(crate) async fn recover(agent: &Agent) -> Result<(), Failure> {
    // If the server has ended, the next monitor finds that.
    if matches!(launch::ready(agent).await, Ok(None)) {
        let address = agent.own_address().await?.to_string();
        unfinished::leave(agent, &address, Unfinished::Recovery).await?;
    }
    Ok(())
}

/// Waits a moment for the archiver of a demoted primary. Returns true if it has ended, or if its time is over.
pub(crate) async fn has_archived(agent: &Agent) -> bool {
    let (_, Some(pid)) = agent.postmaster.process() else { return true };
    let is_in_the_way =
        agent.attributes.query().await.is_ok_and(|cib| successor(agent, &cib) == Successor::Queued);
    let limit = if is_in_the_way { Duration::ZERO } else { agent.share(3, ARCHIVED_SOON) };
    agent.postmaster.gone(pid, limit).await
        || unfinished::file(agent).age().is_none_or(|age| age > ARCHIVED_WITHIN)
}

/// Whether this is a planned move after which commits need not wait for this node, because a third one follows the target.
pub(crate) fn can_return_later(agent: &Agent, cib: &Cib, candidates: &[&Node]) -> bool {
    let names = agent.names();
    let ([target], Some(own)) = (candidates, cib.node(&agent.node)) else { return false };
    agent.parameters.mode == ReplicationMode::Sync
        && target.is_target(names)
        && second_copy(cib, &target.name, own, names).is_some()
}

/// What the clients of the next primary need from this demoted one.
#[derive(PartialEq, Eq)]
enum Successor {
    /// Their commits may wait for this node.
    NeedsUs,
    /// Its promotion may wait for the end of this action: if any node has a high load, Pacemaker runs one action at a time
    /// in a cluster of three.
    Queued,
    /// Its promotion runs, and has the first claim on processors and WAL.
    Promoting,
}

fn successor(agent: &Agent, cib: &Cib) -> Successor {
    let candidates = cib.promotable_other_than(&agent.node, agent.names());
    let commits_alone = agent.parameters.mode == ReplicationMode::Async && !candidates.is_empty();
    if !commits_alone && !can_return_later(agent, cib, &candidates) {
        Successor::NeedsUs
    } else if candidates.iter().any(|it| it.promotes.contains(&agent.names().resource)) {
        Successor::Promoting
    } else {
        Successor::Queued
    }
}

/// Does what is left of a `demote` that has ended early: starts the server as a standby. An archive that
/// takes too long is left, and lacks WAL then.
///
/// Like `demote`, this changes no attribute, because clients may be waiting for the promotion of another node.
pub(crate) async fn finish_demotion(agent: &Agent) -> Result<(), Failure> {
    if unfinished::read(agent) != Some(Unfinished::Archive) {
        return Ok(());
    }
    let left =
        ARCHIVED_WITHIN.saturating_sub(unfinished::file(agent).age().unwrap_or(ARCHIVED_WITHIN));
    if let (Process::Running(Some(Phase::Stopping)), Some(pid)) = agent.postmaster.process() {
        shutdown::end(agent, pid, left.min(agent.left() / 3)).await?;
    }
    let cib = agent.attributes.query().await?;
    let primary = cib.primary_other_than(&agent.node, agent.names());
    if successor(agent, &cib) == Successor::Promoting {
        let since = unfinished::file(agent).age().unwrap_or(SUCCESSOR_FIRST);
        sleep(agent.share(4, SUCCESSOR_FIRST.saturating_sub(since))).await;
    }
    let next = || cib.promotable_other_than(&agent.node, agent.names()).last().copied();
    start_standby(agent, primary.or_else(next)).await?;
    unfinished::forget(agent);
    Ok(())
}
