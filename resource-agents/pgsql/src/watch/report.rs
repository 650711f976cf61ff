//! Describes the WAL of this node in the CIB, where the other nodes compare it with theirs.

use std::time::Duration;

use pgcm_postgres::lsn::Lsn;
use slog::info;

use crate::{
    cib::{Cib, Node, claim::Status},
    context::Agent,
    failure::Failure,
    postgres::branch::{Branch, OPEN},
    watch::{
        self,
        comparison::{Report, reports},
        record::Doubt,
    },
};

/// How long one program may read WAL. The next monitor continues near the last result.
const READS_WITHIN: Duration = Duration::from_secs(60);

/// What the server of this node does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    Writes,
    /// A standby that has replayed all its WAL, which ends here.
    Replayed(Lsn),
    /// Only its files tell where its WAL ends.
    Unasked,
}

/// Reads this node's branch.
///
/// # Errors
/// A passing failure, if its end cannot be found.
pub(crate) async fn branch(agent: &Agent, cib: &Cib, server: Server) -> Result<Branch, Failure> {
    let unknown = |what| Failure { is_passing: true, ..Failure::generic(what) };
    let control = agent.postmaster.control_data(agent.share(4, READS_WITHIN)).await?;
    let timelines = agent.postmaster.timelines(&control);
    if server == Server::Writes {
        return Ok(Branch::new(control.system, timelines, OPEN));
    }
    let last = cib.node(&agent.node).and_then(|own| Report::of(own, agent.names()));
    let last = last.map(|last| last.branch).filter(|last| last.timelines == timelines);
    let known = last.as_ref().map(|last| last.end).filter(|end| *end != OPEN);
    let limit = agent.share(3, READS_WITHIN);
    let end =
        match (agent.postmaster.end_of_branch(&control, &timelines, known, limit).await, server) {
            (Ok(Some(end)), _) | (_, Server::Replayed(end)) => end,
            (found, _) => found?.ok_or_else(|| unknown("cannot find the end of the WAL"))?,
        };
    let same = last.filter(|last| last.end == end && last.system == control.system);
    Ok(same.unwrap_or_else(|| Branch::new(control.system, timelines, end)))
}

/// Reads this node's branch, searches it for commits that other nodes lack, and publishes it.
pub(crate) async fn publish(
    agent: &Agent,
    cib: &Cib,
    doubt: Option<Doubt>,
    server: Server,
) -> Result<Report, Failure> {
    let names = agent.names();
    let own = cib.node(&agent.node);
    if server != Server::Writes && own.is_some_and(|own| own.is_called_primary(names)) {
        // Otherwise a node with more commits would take this one for its primary.
        agent.attributes.set(&agent.node, &names.status, Status::Alone.name()).await?;
    }
    let mut branch = branch(agent, cib, server).await?;
    let others = reports(cib, &agent.node, names);
    for fork in branch.forks(others.iter().map(|(_, report)| &report.branch)) {
        let limit = agent.share(2, READS_WITHIN);
        let has_commit = agent.postmaster.has_commit(&branch, fork, limit).await?;
        branch.searched(fork, has_commit);
        if has_commit {
            break;
        }
    }
    let wrote_unwatched = watch::doubt_of_commits(agent).is_some();
    let mut epoch = cib.epoch;
    if wrote_unwatched && own.is_some_and(|own| !own.is_unwatched(names)) {
        // The report is lost with this node. Then the others must wait for it.
        agent.attributes.set_forever(&agent.node, &names.unwatched, "true").await?;
        epoch += 1;
    }
    let report = Report { epoch, doubt, wrote_unwatched, branch };
    if own.and_then(|own| Report::of(own, names)).as_ref() != Some(&report) {
        info!(agent.log, "reporting the WAL of this node";
            "event" => "agent.claims.report", "report" => %report);
        agent.attributes.set(&agent.node, &names.wal, &report.to_string()).await?;
    }
    Ok(report)
}

/// Deletes what `node` has published for a comparison.
pub(crate) async fn withdraw(agent: &Agent, node: &Node) -> Result<(), Failure> {
    let names = agent.names();
    if node.is_unwatched(names) {
        agent.attributes.delete_forever(&node.name, &names.unwatched).await?;
    }
    for name in [&names.undecided, &names.wal] {
        if node.transient.contains_key(name) {
            agent.attributes.delete(&node.name, name).await?;
        }
    }
    Ok(())
}
