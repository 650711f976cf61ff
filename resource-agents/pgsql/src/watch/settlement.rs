//! Ends a doubt while a primary runs: it proves its claims again, and looks for commits on other nodes.

use std::time::Duration;

use pgcm_system::poll::Poller;
use slog::{info, warn};

use crate::{
    cib::{
        Cib, Node,
        claim::{DataStatus, Score},
    },
    context::Agent,
    failure::Failure,
    postgres::{
        local::{Local, State},
        peer, row,
    },
    watch::{
        self, comparison,
        record::Doubt,
        report::{self, Server},
    },
};

/// How long a primary waits for the report of a node that does not follow it. Its agent may be older, or its server
/// may stay stopped.
const REPORTS_WITHIN: Duration = Duration::from_secs(30);

/// How long the operator's choice lasts on a primary that some node does not follow.
const CHOICE_LASTS: Duration = Duration::from_secs(600);

/// What a server that accepts writes does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Its claims are true.
    Trusted,
    /// It works as usual, and proves its claims at the end of this monitor.
    Proving,
    /// It works as usual, but it is unmanaged, or waits for a report.
    Waiting,
    /// It has given up its score, and must change no claim.
    Yielding,
}

/// Decides whether this server stays the primary, at the begin of its monitor.
pub(crate) async fn standing(agent: &Agent, cib: &Cib, state: &State) -> Result<Standing, Failure> {
    let (own, names) = (&agent.node, agent.names());
    let doubt = watch::look(agent, cib, true);
    if doubt.is_none() && comparison::chosen(cib, names).is_none_or(|node| node.name == *own) {
        return Ok(Standing::Trusted);
    }
    let branch = match report::branch(agent, cib, Server::Writes).await {
        Ok(branch) => branch,
        // It must still drop a lost synchronous standby, or commits would wait for ever.
        Err(failure) => {
            warn!(agent.log, "cannot read the WAL of this primary, the next monitor tries again";
                "event" => "agent.claims.unreported", "error" => failure.reason);
            return Ok(Standing::Waiting);
        }
    };
    if comparison::must_yield(cib, own, names, doubt, &branch) {
        warn!(agent.log, "another node may have commits that this server lacks, so it gives up its score";
            "event" => "agent.claims.yield");
        report::publish(agent, cib, doubt, Server::Writes).await?;
        if cib.node(own).is_some_and(|own| own.may_be_promoted(names)) {
            agent.show_score(Score::NEVER).await;
        }
        return Ok(Standing::Yielding);
    }
    if doubt == Some(Doubt::Unproven) {
        return Ok(Standing::Proving);
    }
    let is_unmanaged = cib.is_unmanaged(own, names);
    let since = watch::doubt_file(agent);
    if is_unmanaged || since.age().is_none() {
        // If it cannot be written, this primary does not wait.
        let _ = since.write("");
    }
    let awaited = comparison::awaited(cib, own, names, &branch, |node| streams(state, node));
    if is_unmanaged || !awaited.is_empty() && since.age().is_some_and(|age| age < REPORTS_WITHIN) {
        report::publish(agent, cib, doubt, Server::Writes).await?;
        for node in awaited.iter().filter(|node| comparison::needs_mark(node, names)) {
            agent.attributes.set_forever(&node.name, &names.unwatched, "true").await?;
        }
        return Ok(Standing::Waiting);
    }
    watch::end_comparison(agent);
    Ok(Standing::Proving)
}

/// Deletes the reports, so that the other nodes follow this primary. `cib` and `state` are from the begin of the
/// monitor.
pub(crate) async fn conclude(agent: &Agent, cib: &Cib, state: &State) -> Result<(), Failure> {
    let names = agent.names();
    for node in cib.nodes.values() {
        report::withdraw(agent, node).await?;
    }
    let since = agent.state_file("chosen");
    if !cib.node(&agent.node).is_some_and(|own| own.is_chosen(names)) {
        since.remove();
        return Ok(());
    }
    // The other nodes are rewound only while the choice lasts.
    let is_left = |node: &Node| node.has_server(names) && !streams(state, &node.name);
    let is_over = since.is_unchanged("") && since.age().is_some_and(|age| age > CHOICE_LASTS);
    if is_over || !cib.others(&agent.node).any(is_left) {
        agent.attributes.delete(&agent.node, &names.chosen).await?;
    }
    Ok(())
}

fn streams(state: &State, node: &str) -> bool {
    row::streaming(&state.rows, node).is_some()
}

/// The part of a standby that sees `primary`. Returns false if it must not follow that primary yet, because it may have
/// commits of its own.
pub(crate) async fn may_follow(
    agent: &Agent,
    (local, state): (&Local, &State),
    (cib, primary): (&Cib, &Node),
    doubt: Option<Doubt>,
) -> Result<bool, Failure> {
    let names = agent.names();
    let address = primary.address(names).map(|address| address.ip);
    if state.receives && state.sender.as_deref() == address {
        if doubt.is_some()
            && !cib.is_unmanaged(&agent.node, names)
            && has_true_claim(agent, local, cib, primary).await?
        {
            info!(agent.log, "this standby follows the primary, and its claim is true";
                "event" => "agent.claims.confirm");
            watch::end_doubt(agent);
        }
        // A primary with an older agent does not do this.
        if let Some(own) = cib.node(&agent.node).filter(|_| doubt.is_none()) {
            report::withdraw(agent, own).await?;
        }
        return Ok(true);
    }
    let Some(theirs) = comparison::Report::of(primary, names) else { return Ok(true) };
    let own = report::publish(agent, cib, doubt, server(state)).await?;
    Ok(theirs.branch.has_commits_of(&own.branch) == Some(true))
}

/// What is known about the WAL of a running standby.
pub(super) fn server(state: &State) -> Server {
    if state.exhausted && !state.receives {
        Server::Replayed(state.replayed)
    } else {
        Server::Unasked
    }
}

/// Whether this standby has no claim, or has all WAL of `primary` and every later commit waits for it.
async fn has_true_claim(
    agent: &Agent,
    local: &Local,
    cib: &Cib,
    primary: &Node,
) -> Result<bool, Failure> {
    let data = cib.data_status(&agent.node, agent.names());
    if !matches!(data, Some(DataStatus::Sync | DataStatus::Quorum)) {
        return Ok(true);
    }
    let Some(address) = primary.address(agent.names()) else { return Ok(false) };
    let remote = agent.remote(address, agent.share(6, Duration::from_secs(3)));
    let Ok(is_awaited) = peer::waits_for(&remote, &agent.node).await else { return Ok(false) };
    let Ok((_, position)) = remote.identify().await else { return Ok(false) };
    if !is_awaited {
        return Ok(false);
    }
    let poller = Poller::new(agent.share(6, Duration::from_secs(1)), Duration::from_millis(10));
    while local.state().await?.position < position.lsn {
        if !poller.again().await {
            return Ok(false);
        }
    }
    Ok(true)
}
