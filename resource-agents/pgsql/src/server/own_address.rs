//! Keeps this node's address in the CIB, where the other nodes find it.

use std::time::Duration;

use pgcm_system::address::is_own;
use slog::warn;
use tokio::time::timeout;

use crate::{cib::Cib, context::Agent};

/// Restores this node's transient attributes if the CIB has lost them, and the address if the node has another one now.
/// Without the address, a switchover cannot be verified, and standbys do not find their primary.
///
/// If Pacemaker was restarted in maintenance mode, nothing remembers them, and the address must be set again.
/// If only its controller died, Pacemaker's attribute daemon still has them all.
pub(crate) async fn restore_attributes(agent: &Agent, cib: &Cib) {
    let Some(own) = cib.node(&agent.node) else { return };
    let Some(address) = own.address(agent.names()) else {
        restore_address(agent, None).await;
        return agent.tolerate("attributes", agent.attributes.resend().await);
    };
    // This resolves no name, so every monitor can afford it.
    if address.ip.parse().is_ok_and(|ip| !is_own(ip).unwrap_or(true)) {
        restore_address(agent, Some(address.ip)).await;
    }
}

/// Publishes this node's address, unless it is the one that is `known` already.
async fn restore_address(agent: &Agent, known: Option<&str>) {
    // Resolving a name may take longer than a monitor has.
    let limit = agent.share(6, Duration::from_secs(1));
    let error = match timeout(limit, agent.own_address()).await {
        Ok(Ok(address)) if known == Some(&*address.to_string()) => return,
        Ok(Ok(address)) => return publish_address(agent, &address.to_string()).await,
        Ok(Err(failure)) => failure.reason,
        Err(_) => format!("its name was not resolved within {limit:?}"),
    };
    warn!(agent.log, "cannot find this node's address";
        "event" => "agent.monitor.address", "error" => error);
}

pub(crate) async fn publish_address(agent: &Agent, address: &str) {
    let set = agent.attributes.set(&agent.node, &agent.names().address, address).await;
    agent.tolerate("address", set);
}
