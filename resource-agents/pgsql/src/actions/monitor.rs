//! `monitor`: reports the server's role, and does the regular work of that role.

mod continuation;
mod in_place;

use std::time::Duration;

use pgcm_postgres::{local::SqlError, pid_file::Phase};
use slog::{debug, warn};

use crate::{
    code::OcfCode,
    condition::{Answer, Condition, condition, monitor_code},
    context::Agent,
    failure::Failure,
    postgres::postmaster::Process,
    promotion::eligibility::standbys_go_ahead,
    rejoin::dropped_wal,
    replication::{archive, primary, standby},
    server::{own_address, state, unfinished},
    watch::{self, report::Server, succession},
};

/// How long a primary may recover from the crash of one of its processes if a standby can take over. Most recoveries
/// are shorter. If the primary moved each time, a query that always crashes its process would visit all nodes.
const RECOVERS_WITHIN: Duration = Duration::from_secs(5);

/// The same if Pacemaker stops the primary and starts it again before it promotes the standby. That start repeats the
/// recovery.
const RECOVERS_BEFORE_RESTART: Duration = Duration::from_secs(30);

/// The same at most, because a promotion ends delays and sessions that hold the replay up.
const MOST_PATIENCE: Duration = Duration::from_secs(60);

/// Returns the server's role and, unless this is a probe, does the regular work of that role.
///
/// If the server does not answer in time, it keeps the role that its files show. Work for which the time is too short
/// is left to the next monitor.
pub(crate) async fn run(
    agent: &Agent,
    is_probe: bool,
    is_notified: bool,
) -> Result<OcfCode, Failure> {
    if !is_probe {
        in_place::if_requested(agent).await?;
    }
    let (process, _) = agent.postmaster.process();
    let is_first = !is_probe && standby::take_first_turn(agent);
    match continuation::go_on(agent, process, is_probe).await {
        Ok(None) => {}
        Ok(Some(code)) => return Ok(code),
        Err(failure) if failure.is_passing => {
            postpone(agent, &failure);
            return Ok(unfinished::code(agent));
        }
        Err(failure) => return Err(failure),
    }
    if is_probe {
        report_doubt(agent, matches!(process, Process::Running(_))).await;
    }
    let Process::Running(phase) = process else { return not_running(process) };
    if is_first && phase != Some(Phase::Stopping) && agent.postmaster.has("standby.signal") {
        // `demote` has just started this standby, and the promotion of another node may wait for this monitor.
        return Ok(OcfCode::Success);
    }
    let asked = state::look(agent).await;
    let answer = match &asked {
        Ok((_, state)) if state.in_recovery => Answer::Standby,
        Ok(_) => Answer::Primary,
        Err(_) => agent.answer_from_files(process).await,
    };
    let found = condition(process, answer, agent.postmaster.has("standby.signal"));
    debug!(agent.log, "checked the server"; "event" => "agent.monitor.look",
        "condition" => ?found, "answer" => ?answer);
    if found == Condition::Primary {
        if is_probe {
            primary::keep_role(agent).await;
        } else {
            expect_recovery(agent, asked.as_ref().err()).await?;
        }
    }
    if let (false, Ok((local, state))) = (is_probe, asked) {
        archive::keep(agent, &state);
        dropped_wal::expire(agent);
        let duties = async {
            match found {
                Condition::Primary => primary::duties(agent, &local, state).await,
                _ => standby::duties(agent, &local, state, is_notified).await,
            }
        };
        match agent.in_time(duties).await {
            Ok(()) => {}
            Err(failure) if found == Condition::Standby && !failure.is_passing => {
                return Err(failure);
            }
            Err(failure) => postpone(agent, &failure),
        }
    }
    // If it has died meanwhile, clients would wait for the next monitor.
    match agent.postmaster.process() {
        (Process::Running(_), _) => Ok(monitor_code(found)),
        (ended, _) => not_running(ended),
    }
}

/// Reports what happened while Pacemaker did not run here. It may promote a node as soon as all probes have ended.
async fn report_doubt(agent: &Agent, is_running: bool) {
    let Ok(cib) = agent.attributes.query().await else { return };
    let was_stopped = watch::expects_no_monitor(agent);
    let doubt = watch::look_at_files(agent, &cib).await;
    if was_stopped && !is_running {
        watch::expect_no_monitor(agent);
    }
    let server = match agent.condition_from_files().await.0 {
        Condition::Primary => Server::Writes,
        _ => Server::Unasked,
    };
    succession::announce(agent, &cib, doubt, server).await;
}

fn postpone(agent: &Agent, failure: &Failure) {
    warn!(agent.log, "cannot update replication, the next monitor tries again";
        "event" => "agent.monitor.duties", "error" => &failure.reason);
}

/// `reload-agent`: makes changed parameters of the resource effective, without a restart.
///
/// Pacemaker calls this only if all changed parameters allow it. A monitor applies everything but the address.
pub(crate) async fn reload(agent: &Agent) -> Result<OcfCode, Failure> {
    own_address::publish_address(agent, &agent.own_address().await?.to_string()).await;
    match run(agent, false, false).await? {
        OcfCode::RunningPromoted => Ok(OcfCode::Success),
        code => Ok(code),
    }
}

fn not_running(process: Process) -> Result<OcfCode, Failure> {
    let code = monitor_code(condition(process, Answer::Busy, false));
    if code == OcfCode::NotRunning {
        return Ok(code);
    }
    Err(Failure::new(code, "the postmaster is gone, but some of its backends still run"))
}

/// Fails if a primary needs long to recover from the crash of one of its processes, and a standby can take over.
/// `error`: why the server did not answer.
///
/// Postgres restarts its other processes itself, and its files still call it ready. Without a standby it may take any
/// time. A standby that replays late may need about as long as it is late, so the primary gets that time too, up to a
/// minute.
async fn expect_recovery(agent: &Agent, error: Option<&SqlError>) -> Result<(), Failure> {
    let seen = agent.state_file("crashed");
    if !error.is_some_and(SqlError::accepts_nobody) {
        seen.remove();
        return Ok(());
    }
    // Each recovery has a process of its own. Several short ones do not count as a long one.
    let startup = agent.postmaster.startup().map(|pid| pid.to_string()).unwrap_or_default();
    if !seen.is_unchanged(&startup) {
        return Ok(());
    }
    let usual =
        if agent.parameters.only_demotes { RECOVERS_WITHIN } else { RECOVERS_BEFORE_RESTART };
    let patience = usual.max(primary::known_delay(agent).min(MOST_PATIENCE));
    if seen.age().is_none_or(|age| age < patience) {
        return Ok(());
    }
    match agent.attributes.query().await {
        Ok(cib) if standbys_go_ahead(&cib, &agent.node, agent.names()) => {
            let reason = format!(
                "a standby takes over, because Postgres needs longer than {patience:?} to recover from the crash \
                 of one of its processes"
            );
            Err(Failure::generic(reason))
        }
        _ => Ok(()),
    }
}
