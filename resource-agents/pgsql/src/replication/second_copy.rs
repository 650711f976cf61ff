//! Gives a new primary a synchronous standby from its first commit on, before its first monitor.
//!
//! [`candidate`](super::candidate) decides which one. `resource-agents/README.md#a-second-copy-from-the-first-commit` says why each
//! step is safe.

use std::time::Duration;

use pgcm_postgres::conninfo;
use pgcm_system::poll::Poller;
use slog::info;

use crate::{
    cib::{Address, Cib, Node},
    context::Agent,
    failure::Failure,
    parameters::ReplicationMode,
    postgres::{
        local::{Local, State},
        quorum::SyncName,
        row,
        settings::Settings,
    },
    replication::{
        candidate::{candidate, first_sync_name},
        primary::before_promotion,
        step::View,
    },
};

/// How long `promote` waits until the second copy has all WAL. Clients are waiting.
const LIMIT: Duration = Duration::from_millis(300);
const POLL: Duration = Duration::from_millis(3);

/// The address of the standby that replaces `primary`, if this standby is another one.
pub(super) fn candidate_of<'a>(agent: &Agent, cib: &'a Cib, primary: &Node) -> Option<Address<'a>> {
    if agent.parameters.mode == ReplicationMode::Async {
        return None;
    }
    let candidate = candidate(cib, primary, agent.names())?;
    (candidate.name != agent.node).then(|| candidate.address(agent.names()))?
}

/// Without a primary and its candidate, a standby keeps one address. With two it tries to connect many times a second, and
/// the server logs each attempt.
///
/// A standby that is connected keeps both. Its upstream may be a new primary that has no status yet, and whose commits
/// wait for this standby.
pub(super) fn wait_for_primary(agent: &Agent, state: &State) -> Result<(), Failure> {
    if state.sender.is_some() {
        return Ok(());
    }
    let servers = conninfo::servers(&state.primary_conninfo);
    let [(host, address), _, ..] = &servers[..] else { return Ok(()) };
    let settings = agent.postmaster.settings();
    let ports = conninfo::get(&state.primary_conninfo, "port");
    let ports = ports.unwrap_or_else(|| agent.parameters.port.to_string());
    let port = ports.split(',').next().unwrap_or_default();
    let primary_conninfo = agent.conninfo_as(&agent.node, host, address, port);
    agent.reconfigure(&Settings { primary_conninfo, ..settings })
}

/// Updates the settings that apply right after a promotion.
pub(super) fn expect_promotion(agent: &Agent, cib: &Cib) -> Result<(), Failure> {
    let settings = agent.postmaster.settings();
    let waits_for = Some(&settings.sync_name);
    let sync_name = first_sync_name(View { waits_for, ..before_promotion(agent, cib) });
    if settings.sync_name == sync_name {
        return Ok(());
    }
    agent.reconfigure(&Settings { sync_name, ..settings })
}

/// Returns the standby that commits will wait for, if it follows this one or may still connect. `state` is the state when
/// the promotion begins.
///
/// After the loss of a machine it does not connect in time. Then the setting is removed at once, because the checkpointer
/// may need a while to apply that.
///
/// # Errors
/// If the settings cannot be changed.
pub(crate) fn expected(agent: &Agent, cib: &Cib, state: &State) -> Result<Option<String>, Failure> {
    let Some(SyncName::Node(name)) = SyncName::parse(&state.sync_names) else { return Ok(None) };
    let is_whole = cib.nodes.values().all(|node| node.online);
    if is_whole || row::streaming(&state.rows, &name).is_some() {
        return Ok(Some(name));
    }
    promise_nothing(agent, &name)?;
    Ok(None)
}

/// Whether the standby `name` has all WAL of this one, and all commits will wait for it.
pub(crate) fn is_whole(state: &State, name: &str) -> bool {
    let row = row::streaming(&state.rows, name);
    state.settings_settled && row.is_some_and(|row| row.flushed >= state.position)
}

fn promise_nothing(agent: &Agent, name: &str) -> Result<(), Failure> {
    info!(agent.log, "no other standby follows this one yet, so its first commits will have one copy";
        "event" => "agent.promote.alone", "expected" => name);
    let settings = agent.postmaster.settings();
    let sync_name = agent.standby_settings(None).sync_name;
    agent.reconfigure(&Settings { sync_name, ..settings })
}

/// Returns `name` if this standby follows and has all WAL, and all commits will wait for it. `before` is the state when
/// the promotion began.
///
/// A standby that has just connected receives its last segment from the beginning, usually 16 MB. This waits for that. If
/// the standby does not follow, commits must not wait for it either.
///
/// # Errors
/// If the settings cannot be changed.
pub(crate) async fn connected(
    agent: &Agent,
    local: &Local,
    before: &State,
    name: String,
) -> Result<Option<String>, Failure> {
    let poller = Poller::new(agent.share(6, LIMIT), POLL);
    loop {
        let now = local.state().await?;
        if row::streaming(&now.rows, &name).is_some_and(|row| row.flushed >= now.position) {
            // A process that still has older settings might not wait.
            return Ok(before.settings_settled.then_some(name));
        }
        if !now.rows.iter().any(|row| row.name == name) || !poller.again().await {
            promise_nothing(agent, &name)?;
            return Ok(None);
        }
    }
}
