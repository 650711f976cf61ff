//! `promote`: this standby becomes the primary, after the old claims have ended.

use std::time::Duration;

use pgcm_postgres::{lsn::Lsn, terminated::Terminated};
use pgcm_system::poke::Urgency;
use slog::{info, warn};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    actions::{unblock, unfinished_start},
    cib::{
        Cib, Node,
        attributes::AttributeError,
        claim::{DataStatus, Score, Status},
    },
    code::OcfCode,
    condition::Condition,
    context::{Agent, Failure},
    postgres::{
        local::{Local, State},
        process::Process,
    },
    promotion::{
        election,
        eligibility::{
            PromotionEligibility, promotion_eligibility, score_refusal, shutdown_refusal,
        },
        takeover,
    },
    replication::{archive, minimums, second_copy},
};

/// How often to ask whether the server has left recovery. Clients are waiting.
const POLL: Duration = Duration::from_millis(3);

/// How often to look for processes that delay the promotion.
const OBSTACLES: Duration = Duration::from_millis(50);

/// The same while one was there a moment ago.
const MORE_OBSTACLES: Duration = Duration::from_millis(10);

/// Promotes the local server and returns once it accepts writes. If it has more WAL to replay than it can in the time
/// of this action, its monitors finish the promotion: see [`unfinished_start`].
///
/// Clients are waiting, so the remaining attributes of a primary are left to the first monitor, which
/// Pacemaker runs at once. Until then other nodes may have a higher promotion score. That is safe: if
/// Pacemaker tries to promote one of them, that promotion checks the claims, not the scores.
pub(crate) async fn run(agent: &Agent, is_notified: bool) -> Result<OcfCode, Failure> {
    unfinished_start::finish_demotion(agent).await?;
    let (process, _) = agent.postmaster.process();
    if matches!(process, Process::Gone | Process::Orphans) {
        return Err(Failure::new(
            OcfCode::NotRunning,
            "Postgres does not run, so it cannot be promoted",
        ));
    }
    let server = async {
        let local = agent.connect_when_ready(agent.left() / 2).await?;
        let state = local.state().await?;
        Ok::<_, Failure>((local, state))
    };
    let cib = async { agent.attributes.query().await.map_err(Failure::from) };
    let ((local, state), cib) = match tokio::try_join!(server, cib) {
        Err(error) if agent.condition_from_files().await?.0 == Condition::Primary => {
            return Ok(busy_primary(agent, &error));
        }
        joined => joined?,
    };
    if !state.in_recovery {
        return already_writes(agent, &cib);
    }
    let second = second_copy::expected(agent, &cib, &state)?;
    refuse_if_unfit(agent, &local, &cib, &state).await?;
    let cib = match promotion_eligibility(&cib, &agent.node, agent.names()) {
        PromotionEligibility::Complete => cib,
        // The election took time, so the CIB may have changed.
        _ => agent.attributes.query().await?,
    };
    // Supervise needs about as long to read Pacemaker's state as the rest of the promotion takes.
    agent.poke(Urgency::Now);
    let data = cib.node(&agent.node).and_then(|own| own.data_status(agent.names()));
    archive::keep_for_promotion(agent, &state, data);
    let early = second.clone().filter(|name| second_copy::is_whole(&state, name));
    let mut ended = Vec::new();
    let (taken, _) = tokio::join!(
        takeover::end_other_claims(agent, &cib, early.as_deref()),
        unblock::replay(agent, &local, &mut ended)
    );
    let cib = taken?;
    let second = match second {
        Some(name) => second_copy::connected(agent, &local, &state, name).await?,
        None => None,
    };
    match (&early, &second) {
        (Some(lost), None) => {
            agent.attributes.set_data_status(lost, DataStatus::Disconnected).await?;
        }
        // It has everything only now.
        (None, Some(second)) => takeover::claim_next_timeline(agent, second).await?,
        _ => {}
    }
    takeover::confirm(agent, &cib, second.as_deref()).await?;
    info!(agent.log, "promoting"; "event" => "agent.promote.begin", "from" => %state.replayed,
        "second_copy" => &second);
    // As late as possible: a walreceiver that still runs could create the segment again.
    agent.set_unfinished_aside();
    local.promote().await?;
    let status = async {
        if is_notified {
            publish_status(agent).await;
        }
    };
    let writable = accepts_writes(agent, &local, agent.left(), &mut ended);
    let (promoted, ()) = tokio::join!(writable, status);
    if !promoted? {
        return unfinished_start::leave_promotion(agent);
    }
    agent.poke(Urgency::Now);
    unblock::report(agent, &ended);
    Ok(OcfCode::Success)
}

/// Handles a server that accepts writes already. If Pacemaker promoted it, nothing is left to do.
///
/// If something else promoted it, it may lack commits that other nodes have. This then fails, Pacemaker stops
/// the server, and `start` checks its history.
fn already_writes(agent: &Agent, cib: &Cib) -> Result<OcfCode, Failure> {
    if promotion_eligibility(cib, &agent.node, agent.names()) != PromotionEligibility::Complete {
        let reason =
            "Pacemaker did not promote this server, but it accepts writes; it may lack commits";
        return Err(Failure::new(OcfCode::Generic, reason));
    }
    agent.poke(Urgency::Now);
    Ok(OcfCode::Success)
}

/// A primary that is too busy to answer is still a primary. Its next monitor sets the missing attributes.
fn busy_primary(agent: &Agent, error: &Failure) -> OcfCode {
    info!(agent.log, "the server does not answer, but it is already the primary";
        "event" => "agent.promote.busy", "error" => &error.reason);
    agent.poke(Urgency::Now);
    OcfCode::Success
}

/// Refuses the promotion if this node may lack acknowledged commits, or WAL that another node stopped with.
async fn refuse_if_unfit(
    agent: &Agent,
    local: &Local,
    cib: &Cib,
    state: &State,
) -> Result<(), Failure> {
    if let Some(why) = score_refusal(cib, &agent.node, agent.names()) {
        return Err(Failure::new(OcfCode::Generic, why));
    }
    if state.is_paused {
        minimums::expect(agent, local).await?;
    }
    let address = cib.node(&agent.node).and_then(|own| own.address(agent.names()));
    if let Err(mut failure) = agent.expect_reachable(address.unwrap_or_default().ip) {
        let revoked = agent.attributes.set_score(&agent.node, Score::NEVER).await;
        agent.tolerate("promotion score", revoked);
        failure.code = OcfCode::Generic;
        return Err(failure);
    }
    let received = election::hold(agent, local, cib, state).await?;
    let Some(why) = shutdown_refusal(cib, &agent.node, agent.names(), received) else {
        return Ok(());
    };
    if let PromotionEligibility::Election(_) =
        promotion_eligibility(cib, &agent.node, agent.names())
    {
        // Every acknowledged commit in that WAL is also on a member that answered.
        warn!(agent.log, "a node stopped with WAL that this node lacks, and cannot be reached";
            "event" => "agent.promote.without", "why" => why);
        return Ok(());
    }
    let revoked = agent.attributes.set_score(&agent.node, Score::NEVER).await;
    agent.tolerate("promotion score", revoked);
    Err(Failure::new(OcfCode::Generic, why))
}

/// Sets the status, so that standbys that are notified of this promotion find their primary. Without
/// notifications they find it after the first monitor.
async fn publish_status(agent: &Agent) {
    let name = &agent.names().status;
    let set = agent.attributes.set(&agent.node, name, Status::Primary.as_str()).await;
    agent.tolerate("status", set);
}

/// Waits at most `limit` until the server accepts writes. Returns whether it does.
pub(super) async fn accepts_writes(
    agent: &Agent,
    local: &Local,
    limit: Duration,
    ended: &mut Vec<Terminated>,
) -> Result<bool, Failure> {
    match timeout(limit, until_writable(agent, local, ended)).await {
        Ok(writable) => writable.map(|()| true),
        Err(_) => Ok(false),
    }
}

/// Waits until the server accepts writes. Ends what delays that, and adds the ended sessions to `ended`.
async fn until_writable(
    agent: &Agent,
    local: &Local,
    ended: &mut Vec<Terminated>,
) -> Result<(), Failure> {
    let mut obstacles_due = Instant::now();
    loop {
        match local.in_recovery().await {
            Ok(false) => return Ok(()),
            Ok(true) => {}
            // The server may be published already, with clients connected. It must not be demoted because it
            // is too busy to answer.
            Err(error) => match agent.condition_from_files().await?.0 {
                Condition::Primary => return Ok(()),
                Condition::Standby => {}
                _ => return Err(error.into()),
            },
        }
        if Instant::now() >= obstacles_due {
            // An error does no harm: this runs again soon, and until then the server waits a little longer.
            let _ = local.end_slot_sync().await;
            let _ = local.wake_recovery().await;
            let waited = unblock::replay(agent, local, ended).await;
            obstacles_due = Instant::now() + if waited { MORE_OBSTACLES } else { OBSTACLES };
        }
        sleep(POLL).await;
    }
}

/// Updates the CIB after a promotion, except for this node's own score: sets where its timeline began,
/// changes the status of the old primary, and deletes the shutdown positions of stopped primaries.
///
/// # Errors
/// If the old primary's status or a shutdown position cannot be changed. Then the score is not set either,
/// and the next monitor tries again.
pub(crate) async fn announce(agent: &Agent, cib: &Cib, state: &State) -> Result<(), Failure> {
    let (baseline, cleared, forgotten) = tokio::join!(
        publish_baseline(agent, cib, state),
        clear_old_primary(agent, cib),
        delete_shutdown_positions(agent, cib),
    );
    agent.tolerate("master baseline", baseline);
    cleared.and(forgotten).map_err(Failure::from)
}

/// Whether a monitor has finished the work after the promotion. The score is set last.
pub(crate) fn is_settled(agent: &Agent, cib: &Cib) -> bool {
    let own = cib.node(&agent.node);
    own.is_none_or(|own| own.score(agent.names()) == Some(Score::PRIMARY))
}

async fn publish_baseline(agent: &Agent, cib: &Cib, state: &State) -> Result<(), AttributeError> {
    let name = &agent.names().baseline;
    let began = state.timeline.and_then(|timeline| agent.postmaster.timeline_began(timeline));
    let Some(baseline) = began.map(Lsn::baseline) else { return Ok(()) };
    let current = cib.node(&agent.node).and_then(|own| own.transient.get(name));
    if current == Some(&baseline) {
        return Ok(());
    }
    agent.attributes.set(&agent.node, name, &baseline).await
}

/// Changes the old primary's status in the first monitor after a promotion.
///
/// The old primary does not do this itself: an attribute change during its demotion would make Pacemaker
/// compute a new transition before it promotes.
async fn clear_old_primary(agent: &Agent, cib: &Cib) -> Result<(), AttributeError> {
    let names = agent.names();
    if is_settled(agent, cib) {
        return Ok(());
    }
    let is_primary = |node: &Node| node.status(names) == Some(Status::Primary);
    for node in cib.nodes.values().filter(|node| node.name != agent.node && is_primary(node)) {
        agent.attributes.set(&node.name, &names.status, Status::Alone.as_str()).await?;
    }
    Ok(())
}

/// Deletes the shutdown positions of stopped primaries, so that they do not affect the next election.
async fn delete_shutdown_positions(agent: &Agent, cib: &Cib) -> Result<(), AttributeError> {
    let name = &agent.names().shutdown_lsn;
    for node in cib.nodes.values().filter(|node| node.transient.contains_key(name)) {
        agent.attributes.delete(&node.name, name).await?;
    }
    Ok(())
}
