//! How a standby leaves: it tells the primary before it stops, and waits until the primary has recorded that.

use std::time::Duration;

use pgcm_postgres::lsn::Lsn;
use pgcm_system::{error::chain, poll::Poller};
use slog::info;
use tokio::time::{sleep, timeout};

use crate::{
    cib::{
        Node,
        attributes::AttributeError,
        claim::{DataStatus, Status},
    },
    context::Agent,
    failure::Failure,
    postgres::{peer, row::Row},
    replication::{
        primary,
        step::{View, others},
        sync_plan::plan,
    },
};

/// How often to ask the primary.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the primary may take for the attributes. Its next monitor must begin, and another standby may need 3 s to
/// become synchronous.
const RECORDING: Duration = Duration::from_secs(5);

/// How long the primary may take to answer meanwhile. If it has failed, its recovery waits for this action.
const ANSWER: Duration = Duration::from_secs(2);

/// Lets the primary stop waiting for this standby before the standby stops. Otherwise commits would wait for
/// it until the primary's next monitor. Best effort, within a part of the budget.
///
/// Returns false if the primary has not reacted, so that another wait for it would be in vain.
pub(crate) async fn announce(agent: &Agent) -> Result<bool, AttributeError> {
    let names = agent.names();
    let cib = agent.attributes.query().await?;
    let data = cib.data_status(&agent.node, names);
    let Some(address) = agent.primary_address(&cib) else { return Ok(false) };
    if !matches!(data, Some(DataStatus::Sync | DataStatus::Quorum)) {
        return Ok(true);
    }
    agent.attributes.set(&agent.node, &names.status, Status::Stopped.name()).await?;
    let limit = agent.share(4, Duration::from_secs(5));
    let poller = Poller::new(limit, POLL_INTERVAL);
    let remote = agent.remote(address, limit);
    loop {
        match peer::waits_for(&remote, &agent.node).await {
            Ok(true) => {}
            Ok(false) => return Ok(true),
            Err(error) => {
                info!(agent.log, "cannot ask the primary whether it still waits for this standby";
                    "event" => "agent.stop.unheard", "error" => %chain(&error));
                return Ok(false);
            }
        }
        if !poller.again().await {
            info!(agent.log, "the primary still waits for this standby, stopping anyway";
                "event" => "agent.stop.awaited", "limit_ms" => limit.as_millis());
            return Ok(false);
        }
    }
}

/// Waits until the primary has changed every attribute that it changes because of this stop.
///
/// After this action, Pacemaker may shut down on this node. If an attribute changes at just that moment, the scheduler can
/// see this node online, but without its request to shut down. Pacemaker then starts Postgres on a node that has left, and
/// does nothing else until that action has timed out, minutes later.
pub(crate) async fn await_record(agent: &Agent) {
    let recorded = async {
        while has_work_left(agent).await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok::<_, Failure>(())
    };
    let limit = agent.share(4, RECORDING);
    match timeout(limit, recorded).await {
        Ok(Ok(())) => {}
        Ok(Err(failure)) => {
            info!(agent.log, "cannot see whether the primary has recorded the stop of this standby";
                "event" => "agent.stop.unseen", "error" => failure.reason);
        }
        Err(_) => {
            info!(agent.log, "the primary has not finished recording the stop of this standby, going on anyway";
                "event" => "agent.stop.unrecorded", "limit_ms" => limit.as_millis());
        }
    }
}

/// Whether there is a primary, and its monitor has not recorded everything yet.
async fn has_work_left(agent: &Agent) -> Result<bool, Failure> {
    let cib = agent.attributes.query().await?;
    let Some(address) = agent.primary_address(&cib) else { return Ok(false) };
    let remote = agent.remote(address, ANSWER);
    let waits_for = peer::sync_name(&remote).await?;
    let view = View {
        own: address.node,
        waits_for: waits_for.as_ref(),
        ..primary::before_promotion(agent, &cib)
    };
    Ok(!is_recorded(view, &agent.node) && peer::is_writable(&remote).await?)
}

/// Whether the plan of the primary of `view` is empty once the standby `leaving` no longer streams.
///
/// Only the primary knows its rows and its timeline. Here they come from the attributes that it has written.
pub(super) fn is_recorded(view: View<'_>, leaving: &str) -> bool {
    let streams = |node: &&Node| {
        use Status::{Async, Potential, Quorum, Sync};
        // A standby that has lost its connection can keep its status.
        matches!(node.status(view.names), Some(Sync | Quorum | Potential | Async))
            && node.data_status(view.names) != Some(DataStatus::Disconnected)
    };
    let staying = others(view).filter(|node| node.name != leaving).filter(streams);
    let rows: Vec<_> = staying.map(row).collect();
    let claim = view.cib.node(view.own).and_then(|node| node.quorum_claim(view.names));
    plan(View { rows: &rows, timeline: Some(claim.map_or(0, |it| it.timeline)), ..view }).is_empty()
}

/// The connection of a standby that gives the primary no reason to choose another one.
fn row(node: &Node) -> Row {
    Row {
        name: node.name.clone(),
        address: None,
        streaming: true,
        is_sync: false,
        flushed: Lsn(0),
        connected: Duration::ZERO,
        replays_late: Duration::ZERO,
    }
}
