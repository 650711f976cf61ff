//! Demotes a primary whose claims are in doubt.

use crate::{
    actions::demote::candidates::{Asked, End},
    cib::Cib,
    context::Agent,
    failure::Failure,
    rejoin::data,
    replication::demoted,
    watch::{
        self, comparison,
        report::{self, Server},
        succession,
    },
};

/// Whether the claims are in doubt, or the operator has chosen a node. `cib` is empty if it could not be read.
pub(super) fn is_due(agent: &Agent, cib: &Cib, is_primary: bool) -> bool {
    if cib.nodes.is_empty() {
        return false;
    }
    comparison::is_due(cib, agent.names(), watch::look_while_clients_wait(agent, cib, is_primary))
}

/// The same for a server that has ended. Clients are waiting, so the control file is read only if it can tell more.
pub(super) async fn is_due_after_end(agent: &Agent, cib: &Cib) -> bool {
    if agent.postmaster.has("standby.signal") {
        return comparison::is_due(cib, agent.names(), watch::look_at_files(agent, cib).await);
    }
    is_due(agent, cib, true)
}

/// Ends the doubt if this stopped server was the rightful primary, and every candidate has all its WAL. Returns whether
/// that is so.
pub(super) async fn is_handed_over(
    agent: &Agent,
    cib: &Cib,
    end: Option<End>,
    asked: Option<&mut Asked>,
) -> Result<bool, Failure> {
    let (Some(End { until, .. }), Some(asked)) = (end, asked) else { return Ok(false) };
    let (own, names) = (&agent.node, agent.names());
    let branch = report::branch(agent, cib, Server::Writes).await?;
    if comparison::must_yield(cib, own, names, watch::doubt(agent), &branch) {
        return Ok(false);
    }
    asked.collect(until).await;
    if asked.hold < asked.count {
        return Ok(false);
    }
    watch::end_doubt(agent);
    for node in cib.nodes.values() {
        report::withdraw(agent, node).await?;
    }
    if cib.node(own).is_some_and(|own| own.is_chosen(names)) {
        agent.attributes.delete(own, &names.chosen).await?;
    }
    Ok(true)
}

/// Lets the WAL of all nodes decide who follows this stopped primary. It takes part as a standby of no node.
pub(super) async fn step_aside(agent: &Agent, cib: &Cib) -> Result<(), Failure> {
    let doubt = watch::doubt(agent);
    if cib.primary_instead_of(&agent.node, agent.names()).is_some() {
        succession::announce(agent, cib, doubt, Server::Unasked).await;
        return Ok(());
    }
    succession::open(agent, cib, doubt).await?;
    if matches!(agent.rewind_files().mark(), Ok(None)) && data::control(agent).await.is_ok() {
        agent.postmaster.remove_stale_locks()?;
        demoted::start_standby(agent, None).await?;
        demoted::recover(agent).await?;
    }
    Ok(())
}
