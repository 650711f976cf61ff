//! `promote`: this standby becomes the primary, after the old claims have ended.

use std::time::{Duration, Instant};

use pgcm_postgres::replay::Patience;
use pgcm_system::poke::Urgency;
use slog::{info, warn};

use crate::{
    cib::{
        Cib, Node,
        attributes::AttributeError,
        claim::{DataStatus, Score, Status},
    },
    code::OcfCode,
    condition::Condition,
    context::Agent,
    failure::Failure,
    postgres::{
        local::{Local, State},
        postmaster::Process,
    },
    promotion::{
        blockers::Blockers,
        election,
        eligibility::{
            PromotionEligibility, promotion_eligibility, score_refusal, shutdown_refusal,
        },
        takeover, writable,
    },
    rejoin::divergent_wal,
    replication::{archive, demoted, minimums, second_copy},
    server::{launch, reachable, unfinished},
    watch::{self, comparison, succession},
};

/// No claim is revoked because of a CIB that is older.
const FRESH: Duration = Duration::from_millis(300);
/// Limit for the CIB to show a score. The server accepts writes meanwhile.
const SCORE_SHOWS: Duration = Duration::from_secs(2);

/// Promotes the local server and returns once it accepts writes. If it has more WAL to replay than it can in the time
/// of this action, its monitors finish the promotion: see [`unfinished`].
///
/// Clients are waiting, so the remaining attributes of a primary are left to the first monitor, which
/// Pacemaker runs at once. Until then other nodes may have a higher promotion score. That is safe: if
/// Pacemaker tries to promote one of them, that promotion checks the claims, not the scores.
pub(crate) async fn run(agent: &Agent, is_notified: bool) -> Result<OcfCode, Failure> {
    demoted::finish_demotion(agent).await?;
    let (process, _) = agent.postmaster.process();
    if matches!(process, Process::Gone | Process::Orphans) {
        return Err(Failure::new(
            OcfCode::NotRunning,
            "Postgres does not run, so it cannot be promoted",
        ));
    }
    let server = async {
        let local = launch::connect_when_ready(agent, agent.left() / 2).await?;
        let state = local.state().await?;
        Ok::<_, Failure>((local, state))
    };
    let read_at = Instant::now();
    let cib = async { agent.attributes.query().await.map_err(Failure::from) };
    let ((local, state), cib) = match tokio::try_join!(server, cib) {
        Err(error) if agent.condition_from_files().await.0 == Condition::Primary => {
            return Ok(busy_primary(agent, &error));
        }
        joined => joined?,
    };
    let cib = compare_if_in_doubt(agent, cib, &state).await?;
    if !state.in_recovery {
        return already_writes(agent, &cib);
    }
    let second = second_copy::expected(agent, &cib, &state)?;
    refuse_if_unfit(agent, &local, &cib, &state).await?;
    let cib = match promotion_eligibility(&cib, &agent.node, agent.names()) {
        PromotionEligibility::Complete if read_at.elapsed() < FRESH => cib,
        // The election or the server took time, so the CIB may have changed.
        _ => agent.attributes.query().await?,
    };
    let data = cib.data_status(&agent.node, agent.names());
    archive::keep_for_promotion(agent, &state, data);
    let early = second.clone().filter(|name| second_copy::is_whole(&state, name));
    let mut blockers = Blockers::new(Patience::Shared);
    let (taken, _, ()) = tokio::join!(
        takeover::end_other_claims(agent, &cib, early.as_deref()),
        blockers.end(agent, &local),
        // This writes to disk while Pacemaker's tools run.
        async { watch::expect_promotion(agent) }
    );
    let cib = taken?;
    // Supervise needs about as long to read Pacemaker's state as the rest of the promotion takes.
    agent.poke(Urgency::Now);

    let second = match second {
        Some(name) => second_copy::connected(agent, &local, &state, name).await?,
        None => None,
    };
    correct_claim(agent, early.as_deref(), second.as_deref()).await?;
    takeover::confirm(agent, &cib, second.as_deref()).await?;
    info!(agent.log, "promoting"; "event" => "agent.promote.begin", "from" => %state.replayed,
        "second_copy" => &second);
    // As late as possible: a walreceiver that still runs could create the segment again.
    divergent_wal::set_unfinished_aside(agent);
    local.promote().await?;
    let status = async {
        // Standbys that are notified of this promotion find their primary by its status. Without notifications they
        // find it after the first monitor.
        if is_notified {
            agent.show_status(Status::Primary).await;
        }
    };
    let writable = writable::accepts_writes(agent, &local, agent.left(), &mut blockers);
    let (promoted, ()) = tokio::join!(writable, status);
    if !promoted? {
        return unfinished::leave_promotion(agent);
    }
    agent.poke(Urgency::Now);
    blockers.report(agent);
    if cib.has_move_by_hand {
        agent.tolerate("promotion scores", outrank_others(agent, &cib).await);
    }
    Ok(OcfCode::Success)
}

/// Ranks the nodes as the first monitor will. An administrator may clear the constraint of a move before that, and Pacemaker
/// would then demote this node for the old primary, or for a standby that it prefers. pgcm keeps its own constraint until then.
///
/// The standbys keep their scores, so that the one with the second copy takes over at once if this node dies.
async fn outrank_others(agent: &Agent, cib: &Cib) -> Result<(), AttributeError> {
    let was_primary = |node: &&Node| node.score(agent.names()) >= Some(Score::PROMOTED);
    for old in cib.others(&agent.node).filter(was_primary) {
        agent.attributes.set_score(&old.name, Score::NEVER).await?;
    }
    // Pacemaker writes all nodes' values of an attribute together, so a CIB that shows this score has the earlier ones.
    agent.attributes.set_score(&agent.node, Score::PROMOTED).await?;
    agent.attributes.confirm_score(&agent.node, Score::PROMOTED, agent.share(4, SCORE_SHOWS)).await
}

/// Lets the WAL of the nodes decide if the claims are in doubt. Returns the CIB whose claims count then.
async fn compare_if_in_doubt(agent: &Agent, cib: Cib, state: &State) -> Result<Cib, Failure> {
    let doubt = watch::look_while_clients_wait(agent, &cib, !state.in_recovery);
    let is_latest = cib.data_status(&agent.node, agent.names()) == Some(DataStatus::Latest);
    // The monitors of a primary deal with its doubt.
    if !state.in_recovery && is_latest || !comparison::is_due(&cib, agent.names(), doubt) {
        return Ok(cib);
    }
    succession::claim(agent, &cib, state, doubt).await
}

/// Corrects the claim of the standby with the second copy. It was claimed `early`, or is the `second` one now, or both.
async fn correct_claim(
    agent: &Agent,
    early: Option<&str>,
    second: Option<&str>,
) -> Result<(), Failure> {
    match (early, second) {
        (Some(lost), None) => {
            agent.attributes.set_data_status(lost, DataStatus::Disconnected).await?;
        }
        // It has everything only now.
        (None, Some(second)) => takeover::claim_next_timeline(agent, second).await?,
        _ => {}
    }
    Ok(())
}

/// Handles a server that accepts writes already. If Pacemaker promoted it, nothing is left to do.
///
/// If something else promoted it, it may lack commits that other nodes have. This then fails, Pacemaker stops
/// the server, and `start` checks its history.
fn already_writes(agent: &Agent, cib: &Cib) -> Result<OcfCode, Failure> {
    if promotion_eligibility(cib, &agent.node, agent.names()) != PromotionEligibility::Complete {
        let reason =
            "Pacemaker did not promote this server, but it accepts writes; it may lack commits";
        return Err(Failure::generic(reason));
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
        return Err(Failure::generic(why));
    }
    if state.is_paused {
        minimums::expect(agent, local).await?;
    }
    let address = cib.node(&agent.node).and_then(|own| own.address(agent.names()));
    if let Err(mut failure) = reachable::expect_reachable(agent, address.unwrap_or_default().ip) {
        agent.show_score(Score::NEVER).await;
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
    agent.show_score(Score::NEVER).await;
    Err(Failure::generic(why))
}
