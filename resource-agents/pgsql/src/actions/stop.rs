//! `stop`: ends every process of the data directory.

use std::time::Duration;

use pgcm_system::{error::chain, poke::Urgency, poll::Poller};
use slog::info;
use tokio::time::timeout;

use crate::{
    cib::{
        Cib, Node,
        attributes::AttributeError,
        claim::{DataStatus, Status},
    },
    code::OcfCode,
    condition::Condition,
    context::Agent,
    failure::Failure,
    postgres::peer,
    rejoin::background,
    replication::standby,
    server::shutdown,
    watch,
};

/// How often to ask the primary whether it still waits for this standby.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a standby may take to stop before it no longer waits for those that receive WAL from it.
const RECEIVERS: Duration = Duration::from_millis(500);

/// How long the primary may take to record another synchronous standby, once it no longer waits for this one.
const SUCCESSOR: Duration = Duration::from_secs(2);

/// Stops the server in any state, and a `pg_rewind`, and deletes the promotion score.
///
/// The data status stays in the CIB: a primary that was stopped still has the newest data.
pub(crate) async fn run(agent: &Agent) -> Result<OcfCode, Failure> {
    background::end(agent).await?;
    let (condition, pid) = agent.condition_from_files().await;
    let mut is_being_replaced = false;
    if condition == Condition::Standby {
        agent.give_notice();
        agent.tolerate("status", announce_stop(agent).await.map(|it| is_being_replaced = it));
    }
    let ended = async {
        match pid {
            Some(pid) => shutdown::end(agent, pid, agent.left() * 2 / 3).await,
            None => shutdown::end_orphans(agent).await,
        }
    };
    let attributes = async {
        let names = agent.names();
        let (score, status) = tokio::join!(
            agent.attributes.delete(&agent.node, &names.score),
            agent.attributes.set(&agent.node, &names.status, Status::Stopped.name()),
        );
        agent.tolerate("promotion score", score);
        agent.tolerate("status", status);
        if is_being_replaced {
            await_successor(agent).await;
        }
        end_watch(agent).await;
    };
    let (ended, (), ()) = tokio::join!(ended, attributes, leave_receivers(agent, condition, pid));
    ended?;
    // The count of monitors that found this standby diverged belongs to one run of the server.
    standby::alone_file(agent).remove();
    agent.poke(Urgency::Soon);
    Ok(OcfCode::Success)
}

/// Waits until the primary has written the last attribute of the next synchronous standby.
///
/// After this action, Pacemaker may shut down on this node. If an attribute changes at just that moment, the scheduler can
/// see this node online, but without its request to shut down. Pacemaker then starts Postgres on a node that has left, and
/// does nothing else until that action has timed out, minutes later.
async fn await_successor(agent: &Agent) {
    let has_successor = |cib: &Cib| {
        let mut others = cib.nodes.values().filter(|it| it.name != agent.node);
        others.any(|it| it.status(agent.names()) == Some(Status::Sync))
    };
    let limit = agent.share(6, SUCCESSOR);
    let seen = timeout(limit, agent.attributes.query_until(limit, has_successor)).await;
    if !matches!(seen, Ok(Ok(cib)) if has_successor(&cib)) {
        info!(agent.log, "the primary has not recorded another synchronous standby, stopping anyway";
            "event" => "agent.stop.unreplaced", "limit_ms" => limit.as_millis());
    }
}

/// Looks for a doubt, and records that no monitor is due until the next start. Without an answer of Pacemaker, the next
/// action looks.
async fn end_watch(agent: &Agent) {
    let cib = timeout(agent.share(6, Duration::from_secs(3)), agent.attributes.query()).await;
    if let Ok(Ok(cib)) = cib {
        watch::look_at_files(agent, &cib).await;
        watch::expect_no_monitor(agent);
    }
}

/// Ends the walsenders of a standby that does not stop because of them. Each receiver can get the same WAL elsewhere,
/// or here later. If one hangs, the stop would take up to `wal_sender_timeout` or longer.
async fn leave_receivers(agent: &Agent, condition: Condition, pid: Option<u32>) {
    let Some(pid) = pid.filter(|_| condition == Condition::Standby) else { return };
    if agent.postmaster.gone(pid, RECEIVERS).await {
        return;
    }
    let ended = shutdown::end_walsenders(agent, &agent.postmaster.walsenders()).await;
    if !ended.is_empty() {
        info!(agent.log, "this standby did not wait for those that receive WAL from it";
            "event" => "agent.stop.leave", "walsenders" => ?ended);
    }
}

/// Lets the primary stop waiting for this standby before the standby stops. Otherwise commits would wait for
/// it until the primary's next monitor. Best effort, within a part of the budget.
///
/// Returns whether the primary has stopped waiting, and can now make another standby its synchronous one.
async fn announce_stop(agent: &Agent) -> Result<bool, AttributeError> {
    let names = agent.names();
    let cib = agent.attributes.query().await?;
    let data = cib.data_status(&agent.node, names);
    let Some(address) = agent.primary_address(&cib) else { return Ok(false) };
    if !matches!(data, Some(DataStatus::Sync | DataStatus::Quorum)) {
        return Ok(false);
    }
    let can_succeed = |it: &Node| {
        it.online && it.status(names) == Some(Status::Potential) && it.upstream(names).is_none()
    };
    let has_successor = data == Some(DataStatus::Sync) && cib.nodes.values().any(can_succeed);
    let status = Status::Stopped.name();
    agent.attributes.set(&agent.node, &names.status, status).await?;
    let limit = agent.share(4, Duration::from_secs(5));
    let poller = Poller::new(limit, POLL_INTERVAL);
    let remote = agent.remote(address, limit);
    loop {
        match peer::waits_for(&remote, &agent.node).await {
            Ok(true) => {}
            Ok(false) => return Ok(has_successor),
            Err(error) => {
                info!(agent.log, "cannot ask the primary whether it still waits for this standby";
                    "event" => "agent.stop.unheard", "error" => %chain(&error));
                break;
            }
        }
        if !poller.again().await {
            info!(agent.log, "the primary still waits for this standby, stopping anyway";
                "event" => "agent.stop.awaited", "limit_ms" => limit.as_millis());
            break;
        }
    }
    Ok(false)
}
