//! Decides which member of a quorum is elected after the loss of the primary.

use std::{collections::BTreeMap, fmt};

use pgcm_postgres::lsn::Position;

use crate::{cib::claim::Score, postgres::quorum::QuorumClaim};

/// The current position of each node that was asked, or why there is none.
pub(crate) type Answers = BTreeMap<String, Result<Position, String>>;

/// The node that wants to be promoted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) own: String,
    /// How far it has received WAL.
    pub(crate) received: Position,
    /// Its promotion begins the timeline after this one. It may have only the history of it.
    pub(crate) newest_timeline: u32,
}

/// An election among a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Election {
    pub(crate) claim: QuorumClaim,
    /// The last primary, if it is known. It has everything, so its answer replaces those of all members.
    pub(crate) holder: Option<String>,
}

/// The result of an election for one candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It has every acknowledged commit.
    Elected,
    /// It must first receive what `leader` has.
    Behind {
        leader: String,
        position: Position,
    },
    TooFewSeen(TooFewSeen),
}

impl Verdict {
    /// The promotion score that follows for the candidate. `None` if it must wait.
    pub(crate) fn score(&self) -> Option<Score> {
        match self {
            Self::Elected => Some(Score::SYNC),
            Self::Behind { .. } => Some(Score::BEHIND),
            Self::TooFewSeen(_) => None,
        }
    }
}

/// Why no node can be elected yet, and what to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TooFewSeen {
    pub(crate) election: Election,
    /// The members that did not answer, and why not.
    pub(crate) missing: Vec<(String, String)>,
}

impl fmt::Display for TooFewSeen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Election { claim, holder } = &self.election;
        let missing: Vec<_> =
            self.missing.iter().map(|(name, why)| format!("{name} ({why})")).collect();
        write!(
            f,
            "commits waited for {claim}: to find them all, {} of these must answer, but there \
             is no answer from {}. Start one of them, or {}",
            claim.quorum.to_be_seen(),
            missing.join(", "),
            holder.as_deref().unwrap_or("the last primary"),
        )
    }
}

impl Election {
    /// Whether the position of `node` matters.
    pub(crate) fn asks(&self, node: &str) -> bool {
        self.claim.quorum.contains(node) || self.holder.as_deref() == Some(node)
    }

    /// Decides by the answers that were just received.
    pub(crate) fn judge(&self, candidate: &Candidate, answers: &Answers) -> Verdict {
        let Self { claim, holder } = self;
        // A node that still replays an older timeline does not know yet where its WAL ends.
        let heard = |name: &str| {
            answers.get(name)?.as_ref().ok().filter(|at| at.timeline >= claim.timeline).copied()
        };
        let members = || claim.quorum.members().iter().filter(|name| **name != candidate.own);
        let seen: Vec<_> =
            members().filter_map(|name| Some((name.as_str(), heard(name)?))).collect();
        let last_primary = holder.as_deref().and_then(|name| Some((name, heard(name)?)));
        // The second copy of a promotion is a member before it knows the new timeline. Unless it can get that from another
        // node, it would begin a second one of the same number.
        let lacks_timeline = candidate.newest_timeline < claim.timeline && seen.is_empty();
        let itself = usize::from(claim.quorum.contains(&candidate.own) && !lacks_timeline);
        if seen.len() + itself < claim.quorum.to_be_seen() && last_primary.is_none() {
            let mut answers = answers.clone();
            answers.insert(candidate.own.clone(), Ok(candidate.received));
            let why = |name: &String| match answers.get(name) {
                Some(Ok(at)) => format!("has replayed up to timeline {} only", at.timeline),
                Some(Err(why)) => why.clone(),
                None => "is not a node of the cluster".to_owned(),
            };
            let missing = members().filter(|name| heard(name).is_none());
            let missing = missing.chain(lacks_timeline.then_some(&candidate.own));
            let missing = missing.map(|name| (name.clone(), why(name))).collect();
            return Verdict::TooFewSeen(TooFewSeen { election: self.clone(), missing });
        }
        most_advanced(candidate, seen.into_iter().chain(last_primary))
    }
}

/// Decides without a quorum, by the nodes that answered.
pub(crate) fn best_of(candidate: &Candidate, answers: &Answers) -> Verdict {
    let heard = answers.iter().filter_map(|(name, at)| Some((name.as_str(), *at.as_ref().ok()?)));
    most_advanced(candidate, heard)
}

fn most_advanced<'a>(
    candidate: &Candidate,
    heard: impl Iterator<Item = (&'a str, Position)>,
) -> Verdict {
    match heard.max_by_key(|&(_, position)| position) {
        Some((leader, position)) if position > candidate.received => {
            Verdict::Behind { leader: leader.to_owned(), position }
        }
        _ => Verdict::Elected,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use pgcm_postgres::lsn::Lsn;
    use pgcm_testing::Says;
    use proptest::prelude::*;

    use super::*;
    use crate::postgres::quorum::Quorum;

    pub(crate) fn quorum(needed: usize, members: &[&str]) -> Quorum {
        let members = members.iter().map(|&name| name.to_owned()).collect();
        Quorum::new(needed, members).expect("a quorum")
    }

    fn at(timeline: u32, lsn: u64) -> Position {
        Position { timeline, lsn: Lsn(lsn) }
    }

    fn silent() -> Result<Position, String> {
        Err("connection refused".to_owned())
    }

    fn own(lsn: u64) -> Candidate {
        Candidate { own: "pg02".to_owned(), received: at(2, lsn), newest_timeline: 2 }
    }

    fn answers(heard: &[(&str, Result<Position, String>)]) -> Answers {
        heard.iter().map(|(name, at)| ((*name).to_owned(), at.clone())).collect()
    }

    #[test]
    fn who_is_elected() {
        let any =
            |needed, members: &[&str]| QuorumClaim { quorum: quorum(needed, members), timeline: 2 };
        let two = any(1, &["pg02", "pg03"]);
        let behind =
            |leader: &str, lsn| Verdict::Behind { leader: leader.into(), position: at(2, lsn) };
        let ahead = || ("pg03", Ok(at(2, 0x600)));
        let equal = || ("pg03", Ok(at(2, 0x500)));
        for (situation, claim, heard, expected) in [
            ("both seen, equal", &two, vec![equal()], Verdict::Elected),
            ("both seen, the other ahead", &two, vec![ahead()], behind("pg03", 0x600)),
            ("alone in its quorum", &any(1, &["pg02"]), vec![], Verdict::Elected),
            ("all needed, so each is enough", &any(2, &["pg02", "pg03"]), vec![], Verdict::Elected),
            (
                "the last primary as a standby",
                &two,
                vec![("pg01", Ok(at(2, 0x500)))],
                Verdict::Elected,
            ),
            (
                "the last primary ahead",
                &two,
                vec![("pg01", Ok(at(2, 0x578)))],
                behind("pg01", 0x578),
            ),
            ("a stranger is ahead", &any(1, &["pg02"]), vec![ahead()], Verdict::Elected),
            ("no member, but all are seen", &any(1, &["pg03"]), vec![equal()], Verdict::Elected),
        ] {
            let election = Election { claim: claim.clone(), holder: Some("pg01".to_owned()) };
            let verdict = election.judge(&own(0x500), &answers(&heard));
            assert_eq!(verdict, expected, "{situation}");
        }
    }

    #[test]
    fn too_few_seen_names_the_missing() {
        let two = QuorumClaim { quorum: quorum(1, &["pg02", "pg03"]), timeline: 2 };
        for (heard, reason) in [
            (silent(), "connection refused"),
            (Ok(at(1, 0x900)), "has replayed up to timeline 1 only"),
        ] {
            let election = Election { claim: two.clone(), holder: None };
            let verdict = election.judge(&own(0x500), &answers(&[("pg03", heard)]));
            let missing = vec![("pg03".to_owned(), reason.to_owned())];
            let refused = TooFewSeen { election, missing };
            let text = refused.to_string();
            assert!(text.says("2 of these") && text.contains("pg03 ("), "{text}");
            assert_eq!(verdict, Verdict::TooFewSeen(refused));
        }
    }

    #[test]
    fn a_member_that_lacks_the_timeline_of_the_claim_must_get_it_first() {
        let judge = |members: &[&str], heard: &[_]| {
            let claim = QuorumClaim { quorum: quorum(1, members), timeline: 3 };
            Election { claim, holder: Some("pg01".to_owned()) }.judge(&own(0x500), &answers(heard))
        };
        let alone = judge(&["pg02"], &[("pg01", silent())]);
        let names_it =
            |it: &TooFewSeen| it.to_string().contains("pg02 (has replayed up to timeline 2");
        assert!(matches!(&alone, Verdict::TooFewSeen(it) if names_it(it)), "{alone:?}");
        for (members, leader) in [(&["pg02"][..], "pg01"), (&["pg02", "pg03"], "pg03")] {
            let position = at(3, 0x600);
            let verdict = judge(members, &[(leader, Ok(position))]);
            assert_eq!(verdict, Verdict::Behind { leader: leader.to_owned(), position });
        }
    }

    #[test]
    fn the_history_of_the_timeline_is_enough() {
        let claim = QuorumClaim { quorum: quorum(1, &["pg02"]), timeline: 3 };
        let candidate = Candidate { newest_timeline: 3, ..own(0x500) };
        let verdict = Election { claim, holder: None }.judge(&candidate, &answers(&[]));
        assert_eq!(verdict, Verdict::Elected);
    }

    proptest! {
        #[test]
        fn the_elected_holds_every_acknowledged_commit(
            needed in 1usize..4,
            flushed in prop::collection::vec(0u64..6, 1..5),
            seen in prop::collection::vec(any::<bool>(), 5),
        ) {
            let name = |index: usize| format!("pg{index}");
            let members: Vec<String> = (0..flushed.len()).map(name).collect();
            let members: Vec<&str> = members.iter().map(String::as_str).collect();
            let needed = needed.min(members.len());
            let claim = QuorumClaim { quorum: quorum(needed, &members), timeline: 1 };
            let mut sorted = flushed.clone();
            sorted.sort_unstable_by(|a, b| b.cmp(a));
            let acknowledged = sorted[needed - 1];
            let answers: Answers = flushed.iter().enumerate().skip(1)
                .map(|(i, &lsn)| (name(i), if seen[i] { Ok(at(1, lsn)) } else { silent() }))
                .collect();
            let received = at(1, flushed[0]);
            let candidate = Candidate { own: name(0), received, newest_timeline: 1 };
            let election = Election { claim, holder: None };
            let reached = match election.judge(&candidate, &answers) {
                Verdict::Elected => flushed[0],
                Verdict::Behind { position, .. } => position.lsn.0,
                Verdict::TooFewSeen(_) => return Ok(()),
            };
            prop_assert!(reached >= acknowledged, "{flushed:?} {seen:?}");
        }
    }
}
