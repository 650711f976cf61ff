//! `notify`: does at once what the next monitor would do. Nothing relies on it.

use std::time::Duration;

use slog::warn;

use crate::{
    code::OcfCode,
    context::Agent,
    failure::Failure,
    parameters::Environment,
    replication::{primary, standby},
};

/// After a promotion on another node, a standby follows the new primary. After any change, the primary checks
/// its standbys.
///
/// Always succeeds: Pacemaker ignores the result, and the next monitor does the same work.
pub(crate) async fn run(agent: &Agent, env: &Environment) -> Result<OcfCode, Failure> {
    let get = |name: &str| {
        env.get(&format!("OCF_RESKEY_CRM_meta_notify_{name}")).map_or("", String::as_str)
    };
    if get("type") != "post" {
        return Ok(OcfCode::Success);
    }
    if let Err(failure) = agent.in_time(look(agent)).await {
        warn!(agent.log, "cannot handle the notification, the next monitor does the work";
            "event" => "agent.notify.fail", "operation" => get("operation"),
            "error" => failure.reason);
    }
    Ok(OcfCode::Success)
}

async fn look(agent: &Agent) -> Result<(), Failure> {
    let local = agent.connect(agent.share(3, Duration::from_secs(3))).await?;
    let state = local.state().await?;
    if !state.in_recovery {
        return primary::duties(agent, &local, state).await;
    }
    let cib = agent.attributes.query().await?;
    if let Some(primary) = cib.primary_other_than(&agent.node, agent.names()) {
        standby::repoint(agent, &cib, primary, &state).await?;
    }
    Ok(())
}
