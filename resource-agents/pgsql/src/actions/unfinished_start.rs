//! A start that returned before the server accepts connections, and a promotion that returned before it accepts writes.
//!
//! The recovery from a crash, and `pg_rewind`, can take longer than Pacemaker lets `start` run. If they were
//! ended with the action, the next start would begin again at the same position. So `start` returns 0 while they
//! continue, and forbids the promotion of this node. A file shows what the start still waits for. The monitors
//! continue the start, and `stop` removes the file.
//!
//! A standby may have received much more WAL than it can replay in the time of `promote`. That continues in the same way.

use std::{path::PathBuf, time::Duration};

use pgcm_postgres::{lsn::Lsn, pid_file::Phase};
use pgcm_system::{poke::Urgency, proc};
use slog::info;
use tokio::time::timeout;

use crate::{
    actions::{demote, monitor, promote, shutdown, start},
    cib::{attributes::AttributeError, claim::Score},
    code::OcfCode,
    context::{Agent, Failure},
    postgres::process::Process,
    promotion::eligibility::{PromotionEligibility, promotion_eligibility},
    replication::{archive, standby},
    state_file,
};

/// How long a stopped primary may take to archive its last WAL. Before, that had to end during `demote`.
const ARCHIVED_WITHIN: Duration = Duration::from_secs(60);

/// How long a monitor waits for that. Pacemaker runs the first one right after `demote`, while it promotes the other
/// node, but it plans nothing new until that monitor has ended.
const ARCHIVED_SOON: Duration = Duration::from_secs(2);

/// How long a monitor of a server that is being promoted waits for the end of that, once the server has answered.
const PROMOTED_SOON: Duration = Duration::from_millis(500);

/// A promotion hangs if the server has replayed nothing and used no processor for this long. A single record can take even
/// longer, for example one that copies a large database.
const HANGS: Duration = Duration::from_secs(600);

/// How long monitors may put off the start of the server because something is slow.
const PUT_OFF: Duration = Duration::from_secs(300);

/// What an unfinished start or promotion waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unfinished {
    /// The archiver of a primary that was demoted. The server accepts no connections any more.
    Archive,
    /// `pg_rewind`. The server does not run yet.
    Rewind,
    /// The server. It replays WAL until its data is consistent.
    Recovery,
    /// The server. It replays the WAL that it had received before its promotion.
    Promotion,
}

impl Unfinished {
    const ALL: [Self; 4] = [Self::Archive, Self::Rewind, Self::Recovery, Self::Promotion];

    /// The node's status meanwhile. No [`Status`](crate::cib::claim::Status) has this text, so no node counts this
    /// one as running. During a promotion the status does not change.
    fn status(self) -> &'static str {
        match self {
            Self::Archive => "HS:archiving",
            Self::Rewind => "HS:rewinding",
            Self::Recovery => "HS:recovering",
            Self::Promotion => "promoting",
        }
    }
}

/// Writes down that the start waits for `what`.
pub(crate) fn remember(agent: &Agent, what: Unfinished) -> Result<(), Failure> {
    state_file::write(&file(agent), &head(agent, what)).map_err(|error| {
        let reason = format!("cannot write {}: {error}", file(agent).display());
        Failure::new(OcfCode::Generic, reason)
    })
}

/// The start has ended, or the server must stop.
pub(crate) fn forget(agent: &Agent) {
    if read(agent).is_some() {
        state_file::remove(&file(agent));
        state_file::remove(&put_off_file(agent));
    }
}

/// Whether the start still has to continue. The user of Postgres can see that too.
pub(crate) fn is_wanted(agent: &Agent) -> bool {
    !matches!(file(agent).try_exists(), Ok(false))
}

fn read(agent: &Agent) -> Option<Unfinished> {
    let text = state_file::read(&file(agent))?;
    Unfinished::ALL.into_iter().find(|known| text.lines().next() == Some(known.status()))
}

fn file(agent: &Agent) -> PathBuf {
    agent.state_file("starting")
}

/// Its age is the time since which each monitor has failed to start the server.
fn put_off_file(agent: &Agent) -> PathBuf {
    agent.state_file("put-off")
}

/// The first two lines of the file: what the start waits for, and the postmaster that runs now.
fn head(agent: &Agent, what: Unfinished) -> String {
    format!("{}\n{}\n", what.status(), agent.postmaster.process().1.unwrap_or(0))
}

/// Whether the server that runs now is the one that Pacemaker promoted. If an operator has restarted it, for example in
/// maintenance mode, it is a standby again, and another node may be the primary.
fn still_promotes(agent: &Agent) -> bool {
    let text = state_file::read(&file(agent)).unwrap_or_default();
    text.starts_with(&head(agent, Unfinished::Promotion))
}

/// Ends a start that still waits for `what`: shows that, and that this node may not be promoted.
///
/// Returns when the CIB shows it. Otherwise Pacemaker might promote this node, would wait in vain, and would then
/// stop it.
pub(crate) async fn leave(
    agent: &Agent,
    address: &str,
    what: Unfinished,
) -> Result<OcfCode, Failure> {
    remember(agent, what)?;
    let names = agent.names();
    let (score, status, address) = tokio::join!(
        agent.attributes.set_score(&agent.node, Score::NEVER),
        agent.attributes.set(&agent.node, &names.status, what.status()),
        agent.attributes.set(&agent.node, &names.address, address),
    );
    agent.tolerate("status", status);
    agent.tolerate("address", address);
    let shown = async {
        score?;
        let own = [agent.node.clone()];
        agent.attributes.confirm_unpromotable(&own, agent.share(3, Duration::from_secs(5))).await
    };
    agent.tolerate("promotion score", shown.await as Result<(), AttributeError>);
    info!(agent.log, "this node is not ready yet, and continues in the background";
        "event" => "agent.start.unfinished", "status" => what.status(),
        "log" => %agent.postmaster.logfile.display());
    Ok(OcfCode::Success)
}

/// Continues an unfinished start, if there is one. Returns the monitor's code, or `None` if the server itself must
/// be asked.
///
/// # Errors
/// Why the start has failed since. A passing failure is a real one if it has kept the server from running for minutes.
pub(crate) async fn go_on(
    agent: &Agent,
    process: Process,
    is_probe: bool,
) -> Result<Option<OcfCode>, Failure> {
    let Some(what) = read(agent) else { return Ok(None) };
    let result = agent.in_time(step(agent, what, process, is_probe)).await;
    let is_idle =
        || agent.postmaster.process().0 == Process::Gone && !agent.rewind_files().in_use();
    let since = put_off_file(agent);
    match &result {
        _ if is_probe => {}
        Err(failure) if failure.is_passing && is_idle() => match state_file::age(&since) {
            Some(age) if age > PUT_OFF => {
                let reason =
                    format!("Postgres could not be started for {PUT_OFF:?}: {}", failure.reason);
                return Err(Failure::new(OcfCode::Generic, reason));
            }
            Some(_) => {}
            // If it cannot be written, the next monitor tries again.
            None => _ = state_file::write(&since, ""),
        },
        _ => state_file::remove(&since),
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
            if !is_probe && has_archived(agent).await {
                finish_demotion(agent).await?;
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
            leave(agent, &address, Unfinished::Recovery).await.map(Some)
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
            if phase != Some(Phase::Stopping) && still_promotes(agent) =>
        {
            if is_probe {
                Ok(Some(OcfCode::RunningPromoted))
            } else {
                finish_promotion(agent).await
            }
        }
        (_, Process::Gone) if is_probe => Ok(None),
        (Unfinished::Archive, Process::Gone) => {
            finish_demotion(agent).await?;
            Ok(Some(OcfCode::Success))
        }
        (Unfinished::Rewind, Process::Gone) => start::run(agent).await.map(Some),
        (Unfinished::Recovery, Process::Gone) => {
            forget(agent);
            Err(agent.ended_earlier().await)
        }
        _ => {
            forget(agent);
            Ok(None)
        }
    }
}

/// The monitor's code while the work continues.
pub(crate) fn code(agent: &Agent) -> OcfCode {
    if still_promotes(agent) { OcfCode::RunningPromoted } else { OcfCode::Success }
}

/// Waits a moment for the archiver of a demoted primary. Returns true if it has ended, or if its time is over.
async fn has_archived(agent: &Agent) -> bool {
    let (_, Some(pid)) = agent.postmaster.process() else { return true };
    agent.postmaster.gone(pid, agent.share(3, ARCHIVED_SOON)).await
        || state_file::age(&file(agent)).is_none_or(|age| age > ARCHIVED_WITHIN)
}

/// Does what is left of a `demote` that did not wait for the archiver: starts the server as a standby. An archive that
/// takes too long is left, and lacks WAL then.
///
/// Like `demote`, this changes no attribute, because clients may be waiting for the promotion of another node.
pub(crate) async fn finish_demotion(agent: &Agent) -> Result<(), Failure> {
    if read(agent) != Some(Unfinished::Archive) {
        return Ok(());
    }
    let left =
        ARCHIVED_WITHIN.saturating_sub(state_file::age(&file(agent)).unwrap_or(ARCHIVED_WITHIN));
    if let (Process::Running(Some(Phase::Stopping)), Some(pid)) = agent.postmaster.process() {
        shutdown::end(agent, pid, left.min(agent.left() / 3)).await?;
    }
    let cib = agent.attributes.query().await?;
    let primary = cib.primary_other_than(&agent.node, agent.names());
    let next = || cib.promotable_other_than(&agent.node, agent.names()).last().copied();
    demote::start_standby(agent, primary.or_else(next)).await?;
    forget(agent);
    Ok(())
}

/// Ends a `promote` whose server still replays WAL. If it failed instead, Pacemaker would restart the server, which would
/// begin again at its last restartpoint.
pub(crate) fn leave_promotion(agent: &Agent) -> Result<OcfCode, Failure> {
    remember(agent, Unfinished::Promotion)?;
    info!(agent.log, "the server still replays WAL, and its promotion continues in the background";
        "event" => "agent.promote.unfinished");
    Ok(OcfCode::Success)
}

/// Forgets an unfinished promotion. Returns whether there was one: then the server accepts writes later, unless it is
/// restarted.
pub(crate) fn cancel_promotion(agent: &Agent) -> bool {
    let promotes = read(agent) == Some(Unfinished::Promotion);
    if promotes {
        forget(agent);
    }
    promotes
}

/// Continues an unfinished promotion. Returns `None` once the server accepts writes: then this is the first monitor of the
/// new primary.
///
/// # Errors
/// If the server has ended, has done nothing for a long time, or must not be the primary any more. The file stays, so that
/// `demote` restarts the server.
async fn finish_promotion(agent: &Agent) -> Result<Option<OcfCode>, Failure> {
    let continues = Ok(Some(OcfCode::RunningPromoted));
    let Ok((local, state)) = monitor::look(agent).await else { return continues };
    if state.in_recovery {
        let Ok(cib) = agent.attributes.query().await else { return continues };
        let (own, names) = (&agent.node, agent.names());
        if promotion_eligibility(&cib, own, names) != PromotionEligibility::Complete
            || cib.primary_other_than(own, names).is_some()
        {
            let reason = "another node was promoted meanwhile, so this one must not continue";
            return Err(Failure::new(OcfCode::Generic, reason));
        }
        let limit = agent.share(4, PROMOTED_SOON);
        // If one of its processes has crashed, the server has restarted the others and forgotten the request.
        let _ = timeout(limit, local.promote()).await;
        if !promote::accepts_writes(agent, &local, limit, &mut Vec::new()).await? {
            expect_progress(agent, state.replayed)?;
            return continues;
        }
    }
    forget(agent);
    agent.poke(Urgency::Now);
    info!(agent.log, "the server has replayed everything, and accepts writes now";
        "event" => "agent.promote.finished");
    Ok(None)
}

/// Fails if the server has neither replayed anything nor used a processor for a long time.
fn expect_progress(agent: &Agent, replayed: Lsn) -> Result<(), Failure> {
    let worked = agent.postmaster.startup().map_or(0, proc::cpu_seconds);
    let seen = format!("{}{replayed} {worked}", head(agent, Unfinished::Promotion));
    if state_file::read(&file(agent)).as_ref() != Some(&seen) {
        // If it cannot be written, the next monitor tries again.
        let _ = state_file::write(&file(agent), &seen);
    } else if state_file::age(&file(agent)).is_some_and(|age| age > HANGS) {
        let reason = format!(
            "the promotion hangs: Postgres has replayed nothing after {replayed} for {HANGS:?}"
        );
        return Err(Failure::new(OcfCode::Generic, reason));
    }
    Ok(())
}
