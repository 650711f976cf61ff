//! `stop`: ends every process of the data directory.

use std::time::Duration;

use pgcm_system::poke::Urgency;
use slog::info;
use tokio::time::timeout;

use crate::{
    cib::claim::Status,
    code::OcfCode,
    condition::Condition,
    context::Agent,
    failure::Failure,
    rejoin::background,
    replication::{departure, standby},
    server::shutdown,
    watch,
};

/// How long a standby may take to stop before it no longer waits for those that receive WAL from it.
const RECEIVERS: Duration = Duration::from_millis(500);

/// Stops the server in any state, and a `pg_rewind`, and deletes the promotion score.
///
/// The data status stays in the CIB: a primary that was stopped still has the newest data.
pub(crate) async fn run(agent: &Agent) -> Result<OcfCode, Failure> {
    background::end(agent).await?;
    let (condition, pid) = agent.condition_from_files().await;
    let mut will_be_recorded = false;
    if condition == Condition::Standby {
        agent.give_notice();
        agent.tolerate("status", departure::announce(agent).await.map(|it| will_be_recorded = it));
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
        if will_be_recorded {
            departure::await_record(agent).await;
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
