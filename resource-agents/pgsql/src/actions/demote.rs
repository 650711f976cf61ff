//! `demote`: the primary stops, checks that the candidate has all its WAL, and starts again as a standby.

mod candidates;
mod doubted;
mod stragglers;

use std::time::Duration;

use pgcm_pacemaker::agent_notes::{self, STAYED_PRIMARY};
use pgcm_system::{error::chain, poke::Urgency};
use slog::{info, warn};
use tokio::sync::{Notify, watch};

use crate::{
    actions::demote::{
        candidates::{Asked, End, ask},
        stragglers::{dispensable, leave, receivers, unlisted},
    },
    cib::{
        Cib, Node,
        attributes::AttributeError,
        claim::{DataStatus, Score, Status},
    },
    code::OcfCode,
    condition::Condition,
    context::Agent,
    failure::Failure,
    parameters::ReplicationMode,
    postgres::control_data::ControlData,
    promotion::eligibility::standbys_go_ahead,
    rejoin::data,
    replication::{demoted, standby},
    server::{
        shutdown,
        unfinished::{self, Unfinished},
    },
};

/// How long a recovery may take to stop. Clients are waiting for another node.
const RECOVERY_ENDS: Duration = Duration::from_secs(1);

/// How long a step may take without which `demote` fails. Only an overloaded machine needs more than a moment.
const SLOW: Duration = Duration::from_secs(20);

/// Shuts the primary down and starts it as a standby of the node that will be promoted. The promotion of that node
/// waits for this action. So the next monitor starts the server if it has only its archive to finish, or if the new primary
/// does not need it for its first commits.
///
/// That node is asked whether it received the shutdown checkpoint. If it did not, it loses its promotion
/// score and this node gets its own score back, so that Pacemaker promotes this node again.
///
/// If several nodes share the highest score, Pacemaker may promote any of them. Then all must have received
/// the checkpoint. Otherwise the position is published, and the promoted node first gets the WAL up to there.
pub(crate) async fn run(agent: &Agent) -> Result<OcfCode, Failure> {
    // A standby that still replays for its promotion would accept writes later. Only a restart prevents that.
    let promotes = unfinished::cancel_promotion(agent);
    let (found, pid) = match agent.condition_from_files().await {
        (Condition::Standby | Condition::StartingStandby, _) if !promotes => {
            return Ok(OcfCode::Success);
        }
        (found, Some(pid)) => (found, pid),
        (_, None) => return after_a_crash(agent).await,
    };
    let receivers = receivers(agent).await;
    if found == Condition::Primary && receivers.as_ref().is_err_and(|it| it.accepts_nobody()) {
        // One of its processes crashed, and it still recovers. So it has nothing to hand over.
        shutdown::end(agent, pid, RECOVERY_ENDS).await?;
        return after_a_crash(agent).await;
    }
    if found == Condition::Primary && receivers.is_ok() {
        agent.give_notice();
    }
    let (ended, is_known) = watch::channel(None);
    let archives = Notify::new();
    let shutdown = async {
        tokio::select! {
            ended = shutdown::end(agent, pid, agent.left() * 2 / 3) => ended?,
            () = archives.notified() => return Ok(None),
        }
        // Read this before the server starts again, because the start changes the file.
        shutdown::control_data(agent).await.map(Some)
    };
    // In the normal case no attribute changes here: each change makes Pacemaker compute a new transition
    // while clients wait.
    let meet_candidates = async {
        let cib = look_for_candidates(agent).await.unwrap_or_else(|error| {
            warn!(agent.log, "cannot read which node will be promoted";
                "event" => "agent.demote.blind", "error" => %chain(&error));
            Cib::default()
        });
        let candidates = cib.promotable_other_than(&agent.node, agent.names());
        let mut asked = ask(agent, &candidates, is_known);
        let is_doubted = doubted::is_due(agent, &cib, found == Condition::Primary);
        let may_end = match &receivers {
            Ok(listed) => dispensable(listed, &cib, &candidates, agent.names()),
            Err(_) => unlisted(agent, &candidates),
        };
        if leave(agent, pid, &may_end, asked.as_mut(), &ended).await && !is_doubted {
            archives.notify_one();
        }
        Ok::<_, Failure>((cib, asked, is_doubted))
    };
    // If the primary does not end, not even after SIGKILL, the candidates are not asked any more.
    let (control, (cib, mut asked, is_doubted)) = tokio::try_join!(shutdown, meet_candidates)?;
    if is_doubted && let Some(control) = &control {
        let end = end_of(agent, control);
        ended.send_replace(end);
        if !doubted::is_handed_over(agent, &cib, end, asked.as_mut()).await? {
            doubted::step_aside(agent, &cib).await?;
            return Ok(OcfCode::Success);
        }
    }
    continue_as_standby(agent, &cib, control, &ended, asked).await
}

/// The rest of a demotion, once the primary has stopped. Without `control`, only its archiver still runs.
async fn continue_as_standby(
    agent: &Agent,
    cib: &Cib,
    control: Option<ControlData>,
    ended: &watch::Sender<Option<End>>,
    mut asked: Option<Asked>,
) -> Result<OcfCode, Failure> {
    if let Some(primary) = cib.primary_instead_of(&agent.node, agent.names()) {
        warn!(agent.log, "Pacemaker did not promote this server, so there is nothing to hand over; `start` decides \
            how it comes back"; "event" => "agent.demote.stale", "primary" => &primary.name);
        return Ok(OcfCode::Success);
    }
    let Some(control) = control else {
        info!(agent.log, "the primary has stopped, and finishes its archive in the background";
            "event" => "agent.demote.archive");
        unfinished::remember(agent, Unfinished::Archive)?;
        return Ok(demoted(agent));
    };
    let end = end_of(agent, &control);
    ended.send_replace(end);
    let candidates = cib.promotable_other_than(&agent.node, agent.names());
    if let (Some(end), Some(asked)) = (end, asked.as_mut())
        && demoted::can_return_later(agent, cib, &candidates)
    {
        asked.collect(end.until).await;
        if asked.hold == asked.count && unfinished::remember(agent, Unfinished::Archive).is_ok() {
            return Ok(demoted(agent));
        }
    }
    let (proven, started) = tokio::join!(
        hand_over(agent, &candidates, end, asked),
        demoted::start_standby(agent, candidates.last().copied())
    );
    proven?;
    started?;
    Ok(demoted(agent))
}

fn demoted(agent: &Agent) -> OcfCode {
    standby::mark_demoted(agent);
    agent.poke(Urgency::Soon);
    OcfCode::Success
}

/// Reads who may be promoted.
///
/// If the controller of a candidate died, the CIB may have lost the candidate's address. Then the candidate
/// cannot be asked, and this node would stay primary for no good reason.
async fn look_for_candidates(agent: &Agent) -> Result<Cib, AttributeError> {
    let names = agent.names();
    let have_addresses = |cib: &Cib| {
        let candidates = cib.promotable_other_than(&agent.node, names);
        candidates.iter().all(|candidate| candidate.address(names).is_some())
    };
    let cib = agent.attributes.query().await?;
    if have_addresses(&cib) {
        return Ok(cib);
    }
    agent.tolerate("address of a candidate", agent.attributes.resend().await);
    agent.attributes.query_until(agent.share(6, Duration::from_secs(1)), have_addresses).await
}

/// Returns `None` if the primary did not stop cleanly: then a position proves nothing.
fn end_of(agent: &Agent, control: &ControlData) -> Option<End> {
    if !control.cleanly_stopped_primary() {
        warn!(agent.log, "the primary did not stop cleanly, so a position proves nothing";
            "event" => "agent.demote.unclean");
        return None;
    }
    Some(End::of(agent, control))
}

/// Demotes a primary that has died.
///
/// If synchronous standbys can take over, this node gives up its score. They have every acknowledged commit
/// and need no crash recovery.
///
/// If none can, this node must continue: its server starts again as a standby, so that it can be promoted.
/// Otherwise the next monitor reports it as stopped, and `start` decides how it comes back.
async fn after_a_crash(agent: &Agent) -> Result<OcfCode, Failure> {
    shutdown::end_orphans(agent).await?;
    let cib = agent.attributes.query().await;
    if let Ok(cib) = &cib
        && doubted::is_due_after_end(agent, cib).await
    {
        doubted::step_aside(agent, cib).await?;
        return Ok(OcfCode::Success);
    }
    let decision = async {
        let cib = cib?;
        if standbys_go_ahead(&cib, &agent.node, agent.names()) {
            give_up_score(agent).await?;
            return Ok(None);
        }
        let must_continue = cib.primary_other_than(&agent.node, agent.names()).is_none();
        Ok::<_, AttributeError>(must_continue.then_some(cib))
    };
    let must_continue = decision.await.unwrap_or_else(|error| {
        agent.tolerate("promotion score", Err(error));
        None
    });
    if let Some(cib) = must_continue
        && data::crashed_whole(agent).await
    {
        undo_planned_move(agent, &cib.promotable_other_than(&agent.node, agent.names())).await?;
        if agent.parameters.mode == ReplicationMode::Quorum {
            // Until this node has replayed its own WAL, its position must not count in an election.
            let name = &agent.names().status;
            agent.attributes.set(&agent.node, name, Status::Stopped.name()).await?;
        }
        demoted::start_standby(agent, None).await?;
        demoted::recover(agent).await?;
    }
    Ok(OcfCode::Success)
}

/// Gives up this node's promotion score.
///
/// The claim to the newest data and the status stay until another node takes over: clients are waiting, and
/// each change costs all nodes a write of the CIB.
///
/// Returns when the CIB shows the new score. Otherwise Pacemaker would promote this node again, or find it
/// stopped and start it first, and clients would wait seconds longer.
async fn give_up_score(agent: &Agent) -> Result<(), AttributeError> {
    agent.attributes.set_score(&agent.node, Score::NEVER).await?;
    let own = [agent.node.clone()];
    agent.attributes.confirm_unpromotable(&own, agent.share(4, SLOW)).await
}

/// Checks that the candidates have everything up to where this primary stopped. If not, publishes that
/// position. If there is only one candidate, also takes the role back from it.
async fn hand_over(
    agent: &Agent,
    candidates: &[&Node],
    end: Option<End>,
    asked: Option<Asked>,
) -> Result<(), Failure> {
    let Some(End { stopped, until }) = end else {
        return undo_planned_move(agent, candidates).await;
    };
    let mut error = None;
    if let Some(mut asked) = asked {
        asked.collect(until).await;
        if asked.hold == asked.count {
            return Ok(());
        }
        error = asked.error;
    }
    let name = &agent.names().shutdown_lsn;
    let published = agent.attributes.set(&agent.node, name, &stopped.to_string()).await;
    match candidates {
        [candidate] => {
            agent.tolerate("shutdown position", published);
            warn!(agent.log, "the standby lacks WAL, so this node stays the primary";
                "event" => "agent.demote.undo", "standby" => &candidate.name, "stopped" => %stopped);
            let (standby, node) = (&candidate.name, &agent.node);
            let why = match error {
                Some(error) => {
                    format!("{node} could not ask {standby} whether it has the last WAL: {error}")
                }
                None => format!(
                    "{standby} did not receive the last WAL of {node} in time; check its disk and its network"
                ),
            };
            take_back(agent, candidates, &why).await
        }
        // Only this attribute keeps a candidate that lacks the end of the WAL from being promoted without it.
        [_, _, ..] => {
            published?;
            let shows = |cib: &Cib| {
                cib.node(&agent.node).and_then(|own| own.shutdown_position(agent.names()))
                    == Some(stopped)
            };
            let cib = agent.attributes.query_until(agent.share(3, SLOW), shows).await?;
            let why = "the CIB does not show where this primary stopped, so a standby without its last WAL could be promoted";
            shows(&cib).then_some(()).ok_or_else(|| Failure::generic(why))
        }
        [] => {
            agent.tolerate("shutdown position", published);
            Ok(())
        }
    }
}

/// After an unclean end of an asynchronous primary: takes the role back if somebody is moving it to a standby.
///
/// No commit waited for the standbys, and without a shutdown checkpoint nothing proves that they have them all. This
/// node has them, so a planned move can wait.
///
/// If nobody is moving it, the primary has failed. Then the standbys may take over, because this node might never come
/// back. The operator chose that with the mode.
async fn undo_planned_move(agent: &Agent, candidates: &[&Node]) -> Result<(), Failure> {
    let target = candidates.iter().find(|node| node.is_target(agent.names()));
    let Some(target) = target else { return Ok(()) };
    if agent.parameters.mode != ReplicationMode::Async {
        return Ok(());
    }
    warn!(agent.log, "the primary did not stop cleanly, and no commit waited for a standby, so this node stays the \
        primary"; "event" => "agent.demote.keep", "standby" => &target.name);
    let why = format!(
        "{} did not stop cleanly, so {} may lack its last commits; the log of Postgres on {0} says why",
        agent.node, target.name
    );
    take_back(agent, candidates, &why).await
}

/// Lets supervise report why this node stays the primary. The log says it in any case.
fn explain(agent: &Agent, why: &str) {
    let (dir, resource) = (&agent.state_dir, &agent.parameters.resource);
    let readers = agent.postmaster.user.gid;
    if let Err(error) = agent_notes::keep(dir, resource, STAYED_PRIMARY, why, readers) {
        warn!(agent.log, "cannot save why this node stays the primary";
            "event" => "agent.demote.note", "error" => %error);
    }
}

/// Lets Pacemaker promote this node again, because the candidates may lack the last WAL of this node.
async fn take_back(agent: &Agent, candidates: &[&Node], why: &str) -> Result<(), Failure> {
    explain(agent, why);
    for candidate in candidates {
        agent.attributes.set_score(&candidate.name, Score::NEVER).await?;
    }
    let nodes: Vec<_> = candidates.iter().map(|node| node.name.clone()).collect();
    agent.attributes.confirm_unpromotable(&nodes, agent.share(2, SLOW)).await?;
    let data: Vec<_> = nodes.into_iter().map(|node| (node, DataStatus::Disconnected)).collect();
    agent.attributes.set_data_statuses(&data).await?;
    agent.attributes.set_score(&agent.node, Score::PRIMARY).await?;
    Ok(())
}
