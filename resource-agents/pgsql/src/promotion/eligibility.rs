//! Decides who may be promoted when there is no primary, and which claims a promotion ends.

#[cfg(test)]
mod tests;

use pgcm_postgres::lsn::Position;

use crate::{
    cib::{
        Cib, Names, Node,
        claim::{DataStatus, Score},
    },
    postgres::quorum::QuorumClaim,
    promotion::quorum_election::Election,
};

/// What the agent found in the data directory at the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnFiles {
    /// `standby.signal` was there before the agent wrote it.
    pub(crate) standby_signal: bool,
    /// The files are a base backup that was never started.
    pub(crate) fresh_backup: bool,
}

/// The promotion score of a node that starts, and whether it must first claim to have the newest data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StartScore {
    pub(crate) score: Score,
    pub(crate) claim_latest: bool,
}

/// Computes the score of node `own` at its start.
///
/// If there is a primary, the primary grants the scores. If not, the permanent claims in the CIB decide. In a
/// cluster that never had a primary, the node that is not a copy of another may be promoted.
pub(crate) fn start_score(cib: &Cib, own: &str, names: &Names, files: OwnFiles) -> StartScore {
    let plain = |score| StartScore { score, claim_latest: false };
    if cib.primary_other_than(own, names).is_some() {
        return plain(Score::NEVER);
    }
    if let Some(score) = claimed_score(cib, own, names) {
        // Nobody knows yet whether this node has the WAL that another one stopped with. Its monitor finds out.
        let unproven = cib.others(own).any(|node| node.shutdown_position(names).is_some());
        return plain(if score == Score::SYNC && unproven { Score::NEVER } else { score });
    }
    let new_cluster =
        cib.nodes.values().all(|node| !node.permanent.contains_key(&names.data_status));
    if new_cluster && !files.standby_signal && !files.fresh_backup {
        return StartScore { score: Score::PRIMARY, claim_latest: true };
    }
    plain(Score::NEVER)
}

/// The score of a node that claims to have every acknowledged commit.
fn claimed_score(cib: &Cib, own: &str, names: &Names) -> Option<Score> {
    match cib.node(own)?.data_status(names)? {
        // After a crash the role was offered to another node, which needs no recovery. Taking it back would
        // end that promotion, and may end in the same crash.
        DataStatus::Latest if !cib.promotable_other_than(own, names).is_empty() => {
            Some(Score::RESERVE)
        }
        DataStatus::Latest => Some(Score::PRIMARY),
        DataStatus::Sync => Some(Score::SYNC),
        _ => None,
    }
}

/// What allows a node's promotion, according to the permanent claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PromotionEligibility {
    /// It has every acknowledged commit: it was the last primary or its synchronous standby, or no node has a
    /// claim.
    Complete,
    /// It is a member of a quorum, and must be elected among the members.
    Election(Election),
    /// Asynchronous: the best of the nodes that answer.
    BestEffort,
    /// It may lack commits that other nodes are known to have.
    Nothing { complete: Vec<String> },
}

/// Finds out what allows the promotion of node `own`.
///
/// Scores do not count here, so a score that was set in a race with another promotion does no harm.
pub(crate) fn promotion_eligibility(cib: &Cib, own: &str, names: &Names) -> PromotionEligibility {
    let data = cib.data_status(own, names);
    if data.is_some_and(DataStatus::is_complete) {
        return PromotionEligibility::Complete;
    }
    // This claim is valid by itself, even if other claims on the same node were revoked.
    let claims = cib.others(own).filter_map(|node| node.quorum_claim(names));
    if let Some(claim) =
        claims.filter(|claim| claim.quorum.contains(own)).max_by_key(|claim| claim.timeline)
    {
        let latest = |node: &&Node| node.data_status(names) == Some(DataStatus::Latest);
        let holder = cib.others(own).find(latest).map(|node| node.name.clone());
        return PromotionEligibility::Election(Election { claim, holder });
    }
    if data == Some(DataStatus::Async) {
        return PromotionEligibility::BestEffort;
    }
    let complete =
        |node: &&Node| node.is_complete(names) || node.permanent.contains_key(&names.quorum);
    match cib.others(own).filter(complete).map(|node| node.name.clone()).collect::<Vec<_>>() {
        // If no node has a quorum claim, no member of the quorum is known to have everything.
        complete if complete.is_empty() && data != Some(DataStatus::Quorum) => {
            PromotionEligibility::Complete
        }
        complete => PromotionEligibility::Nothing { complete },
    }
}

/// What a standby without a primary does about its promotion score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CandidateScore {
    /// Its score is right.
    Keep,
    /// Its score does not match its claim.
    Correct(Score),
    /// The members of a quorum decide, see [`Verdict::score`].
    ///
    /// [`Verdict::score`]: crate::promotion::quorum_election::Verdict::score
    Ask(Election),
}

/// Decides whether node `own`, which received WAL up to `received`, becomes a candidate. `exhausted`: it has read
/// all WAL on its disk.
pub(crate) fn candidate_score(
    cib: &Cib,
    own: &str,
    names: &Names,
    received: Position,
    exhausted: bool,
) -> CandidateScore {
    if cib.node(own).is_some_and(|own| own.may_be_promoted(names)) {
        return CandidateScore::Keep;
    }
    if let Some(score) = claimed_score(cib, own, names) {
        return match shutdown_refusal(cib, own, names, received) {
            None => CandidateScore::Correct(score),
            Some(_) => CandidateScore::Keep,
        };
    }
    match promotion_eligibility(cib, own, names) {
        PromotionEligibility::Election(election) if exhausted => CandidateScore::Ask(election),
        _ => CandidateScore::Keep,
    }
}

/// Whether node `own` still has a score of an ended claim. The next primary usually corrects that in its first monitor,
/// but it may have died before. Pacemaker would then try this node first, in vain.
pub(crate) fn score_outlived_claim(cib: &Cib, own: &str, names: &Names) -> bool {
    let Some(node) = cib.node(own) else { return false };
    let has_score = node.may_be_promoted(names);
    let ended =
        matches!(node.data_status(names), Some(DataStatus::Disconnected | DataStatus::Potential));
    let eligibility = || promotion_eligibility(cib, own, names);
    // A claim that begins soon has not ended.
    let ended = ended && !node.has_early_claim(names);
    has_score && ended && matches!(eligibility(), PromotionEligibility::Nothing { .. })
}

/// Whether the standbys can continue without the primary that died on node `own`: one of them has everything,
/// or enough members of a quorum run.
pub(crate) fn standbys_go_ahead(cib: &Cib, own: &str, names: &Names) -> bool {
    let next = cib.promotable_other_than(own, names);
    if next.iter().any(|node| node.data_status(names) == Some(DataStatus::Sync)) {
        return true;
    }
    let claim = cib.node(own).and_then(|node| node.quorum_claim(names));
    let runs = |node: &Node| node.online && node.runs(names);
    claim.is_some_and(|QuorumClaim { quorum, .. }| {
        let running = cib.nodes.values().filter(|node| quorum.contains(&node.name) && runs(node));
        next.iter().any(|node| quorum.contains(&node.name))
            && running.count() >= quorum.to_be_seen()
    })
}

/// Why the score of node `own` forbids its promotion. `None` if it does not.
pub(crate) fn score_refusal(cib: &Cib, own: &str, names: &Names) -> Option<String> {
    let score = cib.node(own).and_then(|node| node.score(names));
    score.is_some_and(|score| !score.allows_promotion()).then(|| {
        format!(
            "the promotion score of {own} is -INFINITY: the last primary did not confirm that its data is complete"
        )
    })
}

/// Why node `own`, which received WAL up to `received`, lacks WAL that another node stopped with. `None` if
/// it does not.
pub(crate) fn shutdown_refusal(
    cib: &Cib,
    own: &str,
    names: &Names,
    received: Position,
) -> Option<String> {
    let data = |node: &Node| node.data_status(names);
    let claim = cib.node(own).and_then(data);
    if claim == Some(DataStatus::Latest) {
        // It took over the claims after that shutdown, and died before its first monitor.
        return None;
    }
    // The same, if it had a claim before. As long as another node has one too, it may have that WAL and return.
    let may_replace_it = |node: &Node| {
        node.is_complete(names) && !node.has_early_claim(names)
            || node.quorum_claim(names).is_some()
    };
    let is_last = claim == Some(DataStatus::Sync) && !cib.others(own).any(may_replace_it);
    let has_ended = |node: &Node| is_last && data(node) == Some(DataStatus::Disconnected);
    let others = cib.others(own).filter(|node| !has_ended(node));
    others.filter_map(|node| Some((node, node.shutdown_position(names)?))).find_map(
        |(node, stopped)| {
            // A shutdown on an older timeline belongs to an earlier election.
            let ahead = stopped.timeline == received.timeline && stopped.lsn >= received.lsn
                || stopped.timeline > received.timeline;
            ahead.then(|| {
                format!(
                    "{own} received WAL up to {} on timeline {}, but {} stopped at {} on timeline {}",
                    received.lsn, received.timeline, node.name, stopped.lsn, stopped.timeline
                )
            })
        },
    )
}

/// The claims that must change in the CIB before node `own` may accept writes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Revocation {
    /// Whether `own` must first claim to have the newest data. So some node has a claim at every moment, even if
    /// `own` dies in between.
    pub(crate) claims_latest: bool,
    /// Nodes whose data status becomes `DISCONNECT`.
    pub(crate) data_statuses: Vec<String>,
    /// Nodes whose quorum claim ends, including `own`.
    pub(crate) quorums: Vec<String>,
}

/// Lists the claims of other nodes that end when `own` becomes the primary.
///
/// A synchronous standby keeps its own claim. It is as good as the claim to the newest data, which the first
/// monitor writes.
pub(crate) fn revocation(cib: &Cib, own: &str, names: &Names) -> Revocation {
    let claims = |node: &&Node| {
        node.is_complete(names) || node.data_status(names) == Some(DataStatus::Async)
    };
    let held = cib.data_status(own, names);
    Revocation {
        claims_latest: !held.is_some_and(DataStatus::is_complete),
        data_statuses: cib.others(own).filter(claims).map(|node| node.name.clone()).collect(),
        quorums: cib
            .nodes
            .values()
            .filter(|node| node.permanent.contains_key(&names.quorum))
            .map(|node| node.name.clone())
            .collect(),
    }
}

/// Whether node `own` may begin `timeline`: it has a complete claim, and no other node has a claim. Only the standby
/// `second` may have one that counts from that timeline on.
pub(crate) fn is_sole_claimant(
    cib: &Cib,
    own: &str,
    names: &Names,
    second: Option<&str>,
    timeline: u32,
) -> bool {
    let Revocation { claims_latest, data_statuses, quorums } = revocation(cib, own, names);
    let early = DataStatus::Sync.since_timeline(timeline);
    let comes_after = |name: &String| {
        let claim = cib.node(name).and_then(|node| node.permanent.get(&names.data_status));
        second == Some(name) && claim == Some(&early)
    };
    !claims_latest && quorums.is_empty() && data_statuses.iter().all(comes_after)
}

/// Whether a standby that received WAL up to `received` has the shutdown checkpoint at `stopped`.
pub(crate) fn holds_shutdown(received: Position, stopped: Position) -> bool {
    received.timeline == stopped.timeline && received.lsn > stopped.lsn
}
