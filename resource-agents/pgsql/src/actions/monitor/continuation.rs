//! Continues an [`unfinished`] start or promotion.

use std::time::Duration;

use pgcm_postgres::{pid_file::Phase, replay::Patience};
use pgcm_system::poke::Urgency;
use slog::info;
use tokio::time::timeout;

use crate::{
    actions::start,
    code::OcfCode,
    context::Agent,
    failure::Failure,
    postgres::{postmaster::Process, server_log::ServerLog},
    promotion::{
        blockers::Blockers,
        eligibility::{PromotionEligibility, promotion_eligibility},
        writable,
    },
    replication::{archive, demoted, standby},
    server::{
        launch, state,
        unfinished::{self, Unfinished},
    },
};

/// How long a monitor of a server that is being promoted waits for the end of that, once the server has answered.
const PROMOTED_SOON: Duration = Duration::from_millis(500);
/// How long monitors may put off the start of the server because something is slow.
const PUT_OFF: Duration = Duration::from_secs(300);

/// Continues an unfinished start, if there is one. Returns the monitor's code, or `None` if the server itself must
/// be asked.
///
/// # Errors
/// Why the start has failed since. A passing failure is a real one if it has kept the server from running for minutes.
pub(super) async fn go_on(
    agent: &Agent,
    process: Process,
    is_probe: bool,
) -> Result<Option<OcfCode>, Failure> {
    let Some(what) = unfinished::read(agent) else { return Ok(None) };
    let result = agent.in_time(step(agent, what, process, is_probe)).await;
    let is_idle =
        || agent.postmaster.process().0 == Process::Gone && !agent.rewind_files().in_use();
    let since = unfinished::put_off_file(agent);
    match &result {
        _ if is_probe => {}
        Err(failure) if failure.is_passing && is_idle() => match since.age() {
            Some(age) if age > PUT_OFF => {
                let reason =
                    format!("Postgres could not be started for {PUT_OFF:?}: {}", failure.reason);
                return Err(Failure::generic(reason));
            }
            Some(_) => {}
            // If it cannot be written, the next monitor tries again.
            None => _ = since.write(""),
        },
        _ => since.remove(),
    }
    result
}

async fn step(
    agent: &Agent,
    what: Unfinished,
    process: Process,
    is_probe: bool,
) -> Result<Option<OcfCode>, Failure> {
    match (what, process) {
        (Unfinished::Archive, Process::Running(Some(Phase::Stopping))) => {
            if !is_probe && demoted::has_archived(agent).await {
                demoted::finish_demotion(agent).await?;
            }
            Ok(Some(OcfCode::Success))
        }
        (Unfinished::Rewind, _) if agent.rewind_files().in_use() => Ok(Some(OcfCode::Success)),
        // The time of a monitor ended just after it had started the server.
        (Unfinished::Rewind, Process::Running(Some(Phase::Starting) | None)) => {
            if is_probe {
                return Ok(Some(OcfCode::Success));
            }
            let address = agent.own_address().await?.to_string();
            unfinished::leave(agent, &address, Unfinished::Recovery).await.map(Some)
        }
        (Unfinished::Recovery, Process::Running(Some(Phase::Starting)))
            if agent.postmaster.has("standby.signal") =>
        {
            if !is_probe {
                standby::follow_in_recovery(agent).await?;
                archive::find_removed(agent).await?;
            }
            Ok(Some(OcfCode::Success))
        }
        (Unfinished::Promotion, Process::Running(phase))
            if phase != Some(Phase::Stopping) && unfinished::still_promotes(agent) =>
        {
            if is_probe {
                Ok(Some(OcfCode::RunningPromoted))
            } else {
                finish_promotion(agent).await
            }
        }
        (_, Process::Gone) if is_probe => Ok(None),
        (Unfinished::Archive, Process::Gone) => {
            demoted::finish_demotion(agent).await?;
            Ok(Some(OcfCode::Success))
        }
        (Unfinished::Rewind, Process::Gone) => start::run(agent).await.map(Some),
        (Unfinished::Recovery, Process::Gone) => {
            unfinished::forget(agent);
            // An earlier action started the server.
            let log = ServerLog::whole(&agent.parameters.pgdata, &agent.postmaster.logfile);
            Err(launch::ended(agent, &log).await)
        }
        _ => {
            unfinished::forget(agent);
            Ok(None)
        }
    }
}

/// Continues an unfinished promotion. Returns `None` once the server accepts writes: then this is the first monitor of the
/// new primary.
///
/// # Errors
/// If the server has ended, has done nothing for a long time, or must not be the primary any more. The file stays, so that
/// `demote` restarts the server.
async fn finish_promotion(agent: &Agent) -> Result<Option<OcfCode>, Failure> {
    let continues = Ok(Some(OcfCode::RunningPromoted));
    let Ok((local, state)) = state::look(agent).await else { return continues };
    if state.in_recovery {
        let Ok(cib) = agent.attributes.query().await else { return continues };
        let (own, names) = (&agent.node, agent.names());
        if promotion_eligibility(&cib, own, names) != PromotionEligibility::Complete
            || cib.primary_other_than(own, names).is_some()
        {
            let reason =
                "another node was promoted meanwhile, so this node must not continue as primary";
            return Err(Failure::generic(reason));
        }
        let limit = agent.share(4, PROMOTED_SOON);
        // If one of its processes has crashed, the server has restarted the others and forgotten the request.
        let _ = timeout(limit, local.promote()).await;
        // Writers have waited for a whole `promote` already.
        let mut blockers = Blockers::new(Patience::Spent);
        if !writable::accepts_writes(agent, &local, limit, &mut blockers).await? {
            unfinished::expect_progress(agent, state.replayed)?;
            return continues;
        }
    }
    unfinished::forget(agent);
    agent.poke(Urgency::Now);
    info!(agent.log, "the server has replayed everything, and accepts writes now";
        "event" => "agent.promote.finished");
    Ok(None)
}
