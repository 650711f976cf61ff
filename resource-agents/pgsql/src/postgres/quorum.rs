//! Quorums of standbys: which standbys commits wait for, and what can be concluded from that when the primary is
//! lost.
//!
//! A commit that waited for `k` of the members `M` is on at least `k` of them. So any `|M| - k + 1` members include
//! at least one that has the commit. `resource-agents/README.md#elections` explains this in detail.

use std::{collections::BTreeSet, fmt};

/// `needed` of `members`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Quorum {
    needed: usize,
    members: BTreeSet<String>,
}

impl Quorum {
    /// `None` if this is not a valid quorum: `needed` is 0 or more than the number of members, or a name contains
    /// forbidden characters.
    pub(crate) fn new(needed: usize, members: BTreeSet<String>) -> Option<Self> {
        let sound = (1..=members.len()).contains(&needed) && members.iter().all(|m| is_plain(m));
        sound.then_some(Self { needed, members })
    }

    pub(crate) fn needed(&self) -> usize {
        self.needed
    }

    pub(crate) fn members(&self) -> &BTreeSet<String> {
        &self.members
    }

    pub(crate) fn contains(&self, node: &str) -> bool {
        self.members.contains(node)
    }

    /// How many members must be checked so that at least one of them has any given commit.
    pub(crate) fn to_be_seen(&self) -> usize {
        self.members.len() - self.needed + 1
    }
}

/// Whether a node's name can be used in a claim and in `synchronous_standby_names`.
pub(crate) fn is_plain(name: &str) -> bool {
    let forbidden = |c: char| c.is_whitespace() || c.is_control() || ",\"'\\()".contains(c);
    !name.is_empty() && !name.contains(forbidden)
}

/// The standbys that the primary waits for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) enum SyncName {
    /// None.
    #[default]
    None,
    /// One streaming standby.
    Node(String),
    /// Any of these standbys, as many as the quorum needs.
    Quorum(Quorum),
    /// A name that no standby has. Writes wait until a standby is chosen.
    Block,
}

/// No node can have this name, because host names contain no such characters.
pub(super) const NOBODY: &str = "pgcm: no standby";

impl SyncName {
    /// Up to where a primary with this setting acknowledges commits, if its WAL ends at `written`.
    #[cfg(test)]
    pub(crate) fn confirms<T: Ord + Default>(
        &self,
        written: T,
        flushed: impl Fn(&String) -> T,
    ) -> T {
        match self {
            Self::None => written,
            Self::Block => T::default(),
            Self::Node(node) => flushed(node),
            Self::Quorum(quorum) => {
                let mut all: Vec<_> = quorum.members().iter().map(flushed).collect();
                all.sort_unstable();
                all.swap_remove(all.len() - quorum.needed())
            }
        }
    }

    /// The value of `synchronous_standby_names`.
    pub(crate) fn setting(&self) -> String {
        match self {
            Self::None => String::new(),
            Self::Node(name) => format!("\"{}\"", name.replace('"', "\"\"")),
            Self::Quorum(quorum) => {
                let names: Vec<_> =
                    quorum.members().iter().map(|name| format!("\"{name}\"")).collect();
                format!("ANY {} ({})", quorum.needed(), names.join(","))
            }
            Self::Block => format!("\"{NOBODY}\""),
        }
    }

    /// Reads a value that [`Self::setting`] wrote. `None` for any other text.
    pub(crate) fn parse(setting: &str) -> Option<Self> {
        if setting.trim().is_empty() {
            return Some(Self::None);
        }
        if let Some(rest) = setting.strip_prefix("ANY ") {
            return parse_quorum(rest).map(Self::Quorum).filter(|read| read.setting() == setting);
        }
        let name = setting.trim().strip_prefix('"')?.strip_suffix('"')?;
        let plain = name.replace("\"\"", "");
        if plain.contains('"') {
            return None;
        }
        let name = name.replace("\"\"", "\"");
        Some(if name == NOBODY { Self::Block } else { Self::Node(name) })
    }

    /// Whether commits wait for `node`, alone or with others.
    pub(crate) fn names(&self, node: &str) -> bool {
        match self {
            Self::Node(name) => name == node,
            Self::Quorum(quorum) => quorum.contains(node),
            Self::None | Self::Block => false,
        }
    }
}

/// Reads `1 ("pg02","pg03")`.
fn parse_quorum(text: &str) -> Option<Quorum> {
    let (needed, names) = text.split_once(" (")?;
    let names = names.strip_suffix(')')?.split(',');
    let plain = |name: &str| Some(name.strip_prefix('"')?.strip_suffix('"')?.to_owned());
    Quorum::new(needed.parse().ok()?, names.map(plain).collect::<Option<_>>()?)
}

/// The node attribute `<resource>-quorum`: each acknowledged commit is on at least `quorum.needed()` of the members.
///
/// The primary stores it on its own node. It survives a power loss of all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QuorumClaim {
    pub(crate) quorum: Quorum,
    /// The primary's timeline. A member that has not replayed up to this timeline cannot show yet where its WAL ends.
    pub(crate) timeline: u32,
}

impl fmt::Display for QuorumClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members: Vec<_> = self.quorum.members.iter().map(String::as_str).collect();
        let Quorum { needed, .. } = self.quorum;
        write!(f, "{needed} of {} on timeline {}", members.join(","), self.timeline)
    }
}

impl QuorumClaim {
    /// Reads a claim such as `1 of pg02,pg03 on timeline 5`. `None` for any other text.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (needed, rest) = text.split_once(" of ")?;
        let (members, timeline) = rest.split_once(" on timeline ")?;
        let members = members.split(',').map(str::to_owned).collect();
        let quorum = Quorum::new(needed.parse().ok()?, members)?;
        let claim = Self { quorum, timeline: timeline.parse().ok()? };
        // Only the agent writes claims, and always in this form. So reject duplicate names, `+1` and `01`.
        (claim.to_string() == text).then_some(claim)
    }
}

/// The claim that is true while the primary changes from waiting for `from` to waiting for `to`. `held` is the claim
/// that is true now. `None`: no member may be elected during the change.
///
/// The result never promises more than `held`, nor more than commits under `from` and under `to` fulfil.
pub(crate) fn joint(
    held: Option<&Quorum>,
    from: Option<&SyncName>,
    to: &SyncName,
) -> Option<Quorum> {
    let held = held?;
    let kept = |members: &BTreeSet<String>| {
        held.needed.min(strength(from, members)).min(strength(Some(to), members))
    };
    // With fewer members, fewer must be checked.
    if kept(&held.members) == held.needed {
        return Some(held.clone());
    }
    let mut members = held.members.clone();
    if let SyncName::Quorum(target) = to {
        members.extend(target.members.iter().cloned());
    }
    Quorum::new(kept(&members), members)
}

/// The minimum number of `members` that have a commit that waited for `name`.
fn strength(name: Option<&SyncName>, members: &BTreeSet<String>) -> usize {
    match name {
        // No commit is acknowledged at all.
        Some(SyncName::Block) => usize::MAX,
        Some(SyncName::Quorum(quorum)) => {
            quorum.needed.saturating_sub(quorum.members.difference(members).count())
        }
        Some(SyncName::Node(node)) => usize::from(members.contains(node)),
        Some(SyncName::None) | None => 0,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn quorum(needed: usize, members: &[&str]) -> Quorum {
        let members = members.iter().map(|&name| name.to_owned()).collect();
        Quorum::new(needed, members).expect("a quorum")
    }

    #[test]
    fn a_claim_reads_back_and_nothing_else_does() {
        let claim = QuorumClaim { quorum: quorum(1, &["pg03", "pg02"]), timeline: 5 };
        assert_eq!(claim.to_string(), "1 of pg02,pg03 on timeline 5");
        assert_eq!(QuorumClaim::parse(&claim.to_string()), Some(claim));
        for text in [
            "",
            "1 of pg02,pg03",
            "0 of pg02 on timeline 5",
            "2 of pg02 on timeline 5",
            "1 of  on timeline 5",
            "1 of pg02,,pg03 on timeline 5",
            "1 of pg02,pg02 on timeline 5",
            "1 of pg03,pg02 on timeline 5",
            "+1 of pg02 on timeline 5",
            "1 of pg02 on timeline five",
            "1 of pg02 on timeline 5 ",
            "1 of pg 02 on timeline 5",
        ] {
            assert!(QuorumClaim::parse(text).is_none(), "{text:?}");
        }
    }

    #[test]
    fn what_holds_on_the_way() {
        let any = |needed, members: &[&str]| SyncName::Quorum(quorum(needed, members));
        for (what, held, from, to, expected) in [
            ("add", quorum(1, &["a"]), any(1, &["a"]), any(1, &["a", "b"]), Some((1, "ab"))),
            (
                "remove",
                quorum(1, &["a", "b"]),
                any(1, &["a", "b"]),
                any(1, &["a"]),
                Some((1, "ab")),
            ),
            (
                "raise",
                quorum(1, &["a", "b"]),
                any(1, &["a", "b"]),
                any(2, &["a", "b"]),
                Some((1, "ab")),
            ),
            (
                "lower",
                quorum(2, &["a", "b"]),
                any(2, &["a", "b"]),
                any(1, &["a", "b"]),
                Some((1, "ab")),
            ),
            (
                "replace",
                quorum(1, &["a", "b"]),
                any(1, &["a", "b"]),
                any(1, &["a", "c"]),
                Some((1, "abc")),
            ),
            ("to nobody", quorum(1, &["a"]), any(1, &["a"]), SyncName::None, None),
            ("to a block", quorum(1, &["a"]), any(1, &["a"]), SyncName::Block, Some((1, "a"))),
            (
                "from sync",
                quorum(1, &["a"]),
                SyncName::Node("a".into()),
                any(1, &["a", "b"]),
                Some((1, "ab")),
            ),
            ("from a foreign setting", quorum(1, &["a"]), SyncName::None, any(1, &["a"]), None),
        ] {
            let found = joint(Some(&held), Some(&from), &to)
                .map(|q| (q.needed(), q.members().iter().map(String::as_str).collect::<String>()));
            let expected = expected.map(|(needed, members)| (needed, members.to_owned()));
            assert_eq!(found, expected, "{what}");
        }
    }

    fn any_quorum() -> impl Strategy<Value = Quorum> {
        (1usize..4, prop::collection::btree_set("[a-e]", 1..5))
            .prop_filter_map("no quorum", |(needed, members)| Quorum::new(needed, members))
    }

    proptest! {
        #[test]
        fn every_commit_is_on_enough_members_of_the_joint_claim(
            held in any_quorum(), from in any_quorum(), to in any_quorum(),
            holders in prop::collection::btree_set("[a-e]", 0..5),
        ) {
            let on = |q: &Quorum| q.members().intersection(&holders).count() >= q.needed();
            let (from, to) = (SyncName::Quorum(from), SyncName::Quorum(to));
            let Some(joint) = joint(Some(&held), Some(&from), &to) else { return Ok(()) };
            let waited = |name: &SyncName| matches!(name, SyncName::Quorum(q) if on(q));
            // A commit from before the change, one that waits for the old names, and one that waits for the new
            // names.
            if on(&held) || waited(&from) || waited(&to) {
                prop_assert!(on(&joint), "{joint:?} {holders:?}");
            }
        }
    }
}
