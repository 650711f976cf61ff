//! A standby needs at least as many connections, processes and locks as its primary.
//!
//! With less, Postgres ends at its start. A running standby that receives a higher value from its primary ends too, or
//! stops to replay WAL, and then it cannot be promoted (Postgres 14). So the agent starts it with what it needs.

use std::time::Duration;

use slog::{info, warn};

use crate::{
    context::Agent,
    failure::Failure,
    postgres::{local::Local, postmaster::Process},
};

/// Lets the server's own configuration count again.
pub(crate) fn forget(agent: &Agent) -> Result<(), Failure> {
    Ok(agent.postmaster.write_minimums(&[]).map(|_| ())?)
}

/// Raises the settings of a server that has ended because they are too low. Returns whether another start may help.
pub(crate) async fn raise(agent: &Agent) -> bool {
    if agent.postmaster.process().0 != Process::Gone {
        return false;
    }
    let limit = agent.share(6, Duration::from_secs(3));
    let Ok(control) = agent.postmaster.control_data(limit).await else { return false };
    let mut lacking = Vec::new();
    for (name, needed) in control.minimums {
        let own = agent.postmaster.setting(name, limit).await;
        if own.is_ok_and(|own| own.parse().is_ok_and(|own: u32| own < needed)) {
            lacking.push((name, needed));
        }
    }
    if lacking.is_empty() {
        return false;
    }
    info!(agent.log, "the primary has higher settings; starting with the same";
        "event" => "agent.start.minimums", "settings" => ?lacking);
    agent.postmaster.write_minimums(&lacking).unwrap_or_else(|error| {
        warn!(agent.log, "cannot raise the settings"; "event" => "agent.start.low",
            "error" => %pgcm_system::error::chain(&error));
        false
    })
}

/// Fails if the standby has stopped to replay WAL because a setting is too low. Only a restart helps.
pub(crate) async fn expect(agent: &Agent, local: &Local) -> Result<(), Failure> {
    let limit = agent.share(6, Duration::from_secs(3));
    // An operator can have paused the replay too, and a busy server proves nothing.
    let Ok(control) = agent.postmaster.control_data(limit).await else { return Ok(()) };
    let lacking = local.lacking(&control.minimums).await.unwrap_or_default();
    let Some((name, own, needed)) = lacking.first() else { return Ok(()) };
    let reason = format!(
        "this standby replays nothing: {name} is {own}, on its primary it is {needed}; a restart raises it"
    );
    Err(Failure::generic(reason))
}
