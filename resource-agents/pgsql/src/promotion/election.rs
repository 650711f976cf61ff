//! Proves that a standby has every acknowledged commit, by asking the other nodes for their current
//! positions.
//!
//! Positions that were written down earlier do not count, because an old value could win.

use std::{collections::BTreeMap, time::Duration};

use pgcm_postgres::{lsn::Position, remote::Remote};
use pgcm_system::{error::chain, poll::Poller};
use slog::{info, warn};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    cib::{
        Address, Cib, Node,
        claim::{DataStatus, Score},
    },
    context::Agent,
    failure::Failure,
    postgres::{
        local::{Local, State},
        settings::Settings,
        timeline,
    },
    promotion::{
        eligibility::{
            CandidateScore, PromotionEligibility, candidate_score, promotion_eligibility,
        },
        quorum_election::{Answers, Candidate, Election, TooFewSeen, Verdict, best_of},
    },
};

/// Once enough nodes have answered, the others get this much more time. One of them may have more WAL.
const LATECOMERS: Duration = Duration::from_millis(200);

/// The time between two answers of one node, which must be equal. A server that still replays moves on.
const STANDS_STILL: Duration = Duration::from_millis(40);

/// How long to wait before the next round if too few nodes have answered.
const AGAIN: Duration = Duration::from_millis(300);

/// How long a node may take to answer in the first round. Each further round waits twice as long, because the machines
/// may be slow.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

/// Proves that this standby may be promoted, and gets missing WAL from the node that has the most.
///
/// Returns the position that this node has received by then. If its claim is complete, it asks no other node.
///
/// # Errors
/// If this node may lack acknowledged commits. The error names the missing nodes, and this node's score is
/// lowered.
pub(crate) async fn hold(
    agent: &Agent,
    local: &Local,
    cib: &Cib,
    state: &State,
) -> Result<Position, Failure> {
    let received = agent.received(state.position, state.checkpoint_timeline);
    let deadline = Instant::now() + agent.share(3, Duration::from_secs(15));
    let (mut cib, mut most) = (cib.clone(), ANSWERS_WITHIN);
    loop {
        // Checked again in each round, because a claim may have ended meanwhile.
        let verdict = match promotion_eligibility(&cib, &agent.node, agent.names()) {
            PromotionEligibility::Complete => return Ok(received),
            PromotionEligibility::Nothing { complete } => {
                let others = if complete.is_empty() {
                    "no known node has them all".to_owned()
                } else {
                    format!("{} may have them all; start one of these", complete.join(", "))
                };
                let why = format!("{} may lack acknowledged commits, {others}", agent.node);
                return Err(refuse(agent, Score::NEVER, why).await);
            }
            PromotionEligibility::Election(election) => {
                ask(agent, &cib, &election, received, round(deadline, most)).await
            }
            PromotionEligibility::BestEffort => {
                ask_all(agent, &cib, received, round(deadline, most)).await
            }
        };
        match verdict {
            Verdict::Elected => return Ok(received),
            Verdict::Behind { leader, position } => {
                return catch_up(agent, local, cib.node(&leader), position).await;
            }
            Verdict::TooFewSeen(missing) if Instant::now() >= deadline => {
                return Err(refuse(agent, Score::NEVER, too_few(agent, &missing)).await);
            }
            Verdict::TooFewSeen(_) => {}
        }
        most = most.saturating_mul(2);
        sleep(AGAIN).await;
        cib = agent.attributes.query().await?;
    }
}

/// Makes a standby without a primary a candidate, if its claim allows it.
///
/// A synchronous standby becomes a candidate at once. A member of a quorum waits until an election can
/// succeed, because a failed promotion would only count against this node.
///
/// The score can be wrong although the claim is right: the primary may have died after it wrote the claim and
/// before it set the score. Also, if a node joins while a score is set, Pacemaker's attribute daemon there can
/// keep the previous score. When that daemon becomes the writer, it writes the old score for all nodes (seen
/// with 3.0.0). Then no node would be promoted until the old primary is back.
pub(crate) async fn candidacy(agent: &Agent, cib: &Cib, state: &State) -> Result<(), Failure> {
    let received = agent.received(state.position, state.checkpoint_timeline);
    let election = match candidate_score(cib, &agent.node, agent.names(), received, state.exhausted)
    {
        CandidateScore::Keep => return Ok(()),
        CandidateScore::Correct(score) => {
            info!(agent.log, "there is no primary, and this node's score does not match its claim; correcting the score";
                "event" => "agent.election.reclaim", "score" => %score);
            return Ok(agent.attributes.set_score(&agent.node, score).await?);
        }
        CandidateScore::Ask(election) => election,
    };
    let verdict = ask(agent, cib, &election, received, agent.share(4, ANSWERS_WITHIN)).await;
    if let Verdict::TooFewSeen(missing) = &verdict {
        warn!(agent.log, "there is no primary, and too few members of the quorum answer to elect one";
            "event" => "agent.election.wait", "why" => too_few(agent, missing));
    }
    let Some(score) = verdict.score() else { return Ok(()) };
    info!(agent.log, "enough members of the quorum answer, this node may be promoted";
        "event" => "agent.election.candidate", "score" => %score);
    agent.attributes.set_score(&agent.node, score).await?;
    Ok(())
}

/// The time for one round: half of what is left until `deadline`, at most `most`.
fn round(deadline: Instant, most: Duration) -> Duration {
    let half = deadline.saturating_duration_since(Instant::now()) / 2;
    half.clamp(Duration::from_millis(500), most)
}

fn candidate(agent: &Agent, received: Position) -> Candidate {
    let newest_timeline = timeline::newest(&agent.parameters.pgdata).max(received.timeline);
    Candidate { own: agent.node.clone(), received, newest_timeline }
}

/// Runs one round of an election: asks all relevant nodes at the same time, and decides.
async fn ask(
    agent: &Agent,
    cib: &Cib,
    election: &Election,
    received: Position,
    limit: Duration,
) -> Verdict {
    let candidate = candidate(agent, received);
    let matters = |node: &&Node| node.name != agent.node && election.asks(&node.name);
    let enough =
        |answers: &Answers| !matches!(election.judge(&candidate, answers), Verdict::TooFewSeen(_));
    let nodes = cib.nodes.values().filter(matters).collect();
    let answers = survey(agent, nodes, limit, enough).await;
    info!(agent.log, "asked the other nodes for their positions"; "event" => "agent.election.ask",
        "claim" => %election.claim, "received" => %received, "answers" => ?answers);
    election.judge(&candidate, &answers)
}

/// Without a quorum: asks every other node, and decides by those that answer. Once the last primary has answered, the
/// others hardly matter, because no node has more than it.
async fn ask_all(agent: &Agent, cib: &Cib, received: Position, limit: Duration) -> Verdict {
    let candidate = candidate(agent, received);
    let others: Vec<&Node> = cib.others(&agent.node).collect();
    let is_last = |node: &&&Node| node.data_status(agent.names()) == Some(DataStatus::Latest);
    let last_primary = others.iter().find(is_last).map(|node| node.name.clone());
    let enough = |answers: &Answers| {
        last_primary.as_ref().is_some_and(|name| answers.get(name).is_some_and(Result::is_ok))
    };
    let answers = survey(agent, others, limit, enough).await;
    info!(agent.log, "asked the other nodes for their positions"; "event" => "agent.election.ask_all",
        "received" => %received, "answers" => ?answers);
    best_of(&candidate, &answers)
}

/// Returns the position of each of `nodes`. Ends within `limit`, and soon after `enough` have answered.
async fn survey(
    agent: &Agent,
    nodes: Vec<&Node>,
    limit: Duration,
    enough: impl Fn(&Answers) -> bool,
) -> Answers {
    let mut answers: Answers = BTreeMap::new();
    let mut asked = JoinSet::new();
    for node in nodes {
        match reachable(agent, node) {
            Ok(address) => {
                let remote = agent.remote(address, limit);
                let name = node.name.clone();
                asked.spawn(async move { (name, position(&remote).await) });
                answers.insert(node.name.clone(), Err("did not answer in time".to_owned()));
            }
            Err(why) => {
                answers.insert(node.name.clone(), Err(why));
            }
        }
    }
    let mut until = Instant::now() + limit;
    let mut closing = false;
    loop {
        if !closing && enough(&answers) {
            closing = true;
            until = until.min(Instant::now() + LATECOMERS);
        }
        match timeout_at(until, asked.join_next()).await {
            Ok(Some(Ok((name, answer)))) => {
                answers.insert(name, answer);
            }
            Ok(Some(Err(_))) => {}
            Ok(None) | Err(_) => return answers,
        }
    }
}

/// The address of a node whose Postgres knows where its WAL ends.
fn reachable<'a>(agent: &Agent, node: &'a Node) -> Result<Address<'a>, String> {
    if !node.online {
        return Err("is offline".to_owned());
    }
    // Until the status changes, a server that has just started may still be replaying its own WAL.
    if !node.runs(agent.names()) {
        return Err("does not run yet".to_owned());
    }
    node.address(agent.names()).ok_or_else(|| "has published no address".to_owned())
}

/// Returns a node's position once two answers in a row are equal.
async fn position(remote: &Remote) -> Result<Position, String> {
    let deadline = Instant::now() + remote.limit;
    let mut last = None;
    loop {
        let (_, position) = remote.identify().await.map_err(|error| chain(&error).to_string())?;
        if last.replace(position) == Some(position) {
            return Ok(position);
        }
        if Instant::now() >= deadline {
            return Err(format!("is still replaying, at {}", position.lsn));
        }
        sleep(STANDS_STILL).await;
    }
}

/// Receives WAL from `leader` until this node has everything up to `position`.
async fn catch_up(
    agent: &Agent,
    local: &Local,
    leader: Option<&Node>,
    position: Position,
) -> Result<Position, Failure> {
    let name = leader.map_or("", |node| node.name.as_str());
    let address = leader.and_then(|node| node.address(agent.names())).unwrap_or_default();
    info!(agent.log, "another node has more WAL, getting that first";
        "event" => "agent.election.catch_up", "from" => name, "up_to" => %position);
    let primary_conninfo = agent.conninfo(&[address]);
    let settings = Settings { primary_conninfo, ..agent.postmaster.settings() };
    agent.reconfigure(&settings)?;
    let poller = Poller::new(agent.share(2, Duration::from_secs(30)), Duration::from_millis(20));
    loop {
        let state = local.state().await?;
        let received = agent.received(state.position, state.checkpoint_timeline);
        if received >= position {
            info!(agent.log, "caught up"; "event" => "agent.election.caught_up",
                "received" => %received);
            return Ok(received);
        }
        if !poller.again().await {
            let why = format!(
                "{} has WAL up to {} on timeline {}, but {name} has it up to {} on timeline {} and \
                 does not send it; promote {name}, or read the Postgres log on both nodes",
                agent.node, received.lsn, received.timeline, position.lsn, position.timeline
            );
            return Err(refuse(agent, Score::BEHIND, why).await);
        }
    }
}

/// Lowers this node's score, so that Pacemaker tries another one.
async fn refuse(agent: &Agent, score: Score, why: String) -> Failure {
    agent.show_score(score).await;
    Failure::generic(why)
}

fn too_few(agent: &Agent, seen: &TooFewSeen) -> String {
    format!(
        "{seen}; or, to give up what only they may have, run: crm_attribute -N {node} -n {name} -v LATEST -l \
         forever",
        node = agent.node,
        name = agent.names().data_status,
    )
}
