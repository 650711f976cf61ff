//! Which standby replaces the primary, and which other standby then has the second copy of every commit.
//!
//! If a primary stops, its other standbys connect to the candidate, although that is still a standby. They stay connected
//! while it is promoted. So a new primary can wait for one of them from its first commit on.

use std::cmp::Reverse;

use crate::{
    cib::{Cib, Names, Node, Preference, claim::DataStatus},
    parameters::ReplicationMode,
    postgres::quorum::{QuorumClaim, SyncName},
    replication::step::View,
};

/// The standby that replaces `primary`. `None` if that is not known.
///
/// Also `None` if each commit waits for every standby. If one of them followed the candidate after a short failure of the
/// primary, commits would wait until it is back.
pub(crate) fn candidate<'a>(cib: &'a Cib, primary: &Node, names: &Names) -> Option<&'a Node> {
    let needs_all = |QuorumClaim { quorum, .. }| quorum.needed() == quorum.members().len();
    if primary.quorum_claim(names).is_some_and(needs_all) {
        return None;
    }
    // An old primary keeps its score for a moment, but not its claim.
    let has_commits = |node: &&Node| {
        matches!(node.data_status(names), Some(DataStatus::Sync | DataStatus::Quorum))
    };
    let candidates = cib.promotable_other_than(&primary.name, names);
    candidates.into_iter().filter(has_commits).min_by_key(|node| rank(node, names))
}

/// What commits wait for after a promotion of this standby, until its first monitor. `view` has the present setting.
pub(crate) fn first_sync_name(view: View<'_>) -> SyncName {
    let View { own, cib, names, mode, strict, .. } = view;
    let none = mode.without_standby(strict);
    // With one other copy they may not be acknowledged yet.
    let needs_more = mode == ReplicationMode::Quorum && strict && view.quorum_standbys > 1;
    if mode == ReplicationMode::Async || needs_more {
        return none;
    }
    match (cib.primary_other_than(own, names), view.waits_for) {
        (Some(primary), _) => second_copy(cib, own, primary, names)
            .map_or(none, |node| SyncName::Node(node.name.clone())),
        // A promotion may be near, so the standby that was chosen before stays.
        (None, Some(chosen @ SyncName::Node(_))) => chosen.clone(),
        (None, _) => none,
    }
}

/// The standby that commits wait for once `own` has replaced `primary`. `None` if `own` is not the candidate, or if there
/// is no other standby.
pub(crate) fn second_copy<'a>(
    cib: &'a Cib,
    own: &str,
    primary: &Node,
    names: &Names,
) -> Option<&'a Node> {
    candidate(cib, primary, names).filter(|candidate| candidate.name == own)?;
    let may_take_over = |node: &&Node| {
        let streams =
            matches!(node.data_status(names), Some(DataStatus::Potential | DataStatus::Quorum));
        node.online && streams && node.preference(names) != Preference::Banned
    };
    let others = cib.nodes.values().filter(|node| node.name != own && node.name != primary.name);
    others.filter(may_take_over).min_by_key(|node| rank(node, names))
}

fn rank<'a>(node: &'a Node, names: &Names) -> (Reverse<Preference>, &'a str) {
    (Reverse(node.preference(names)), &node.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cib::tests::{cib, node};

    fn chosen(cib: &Cib, own: &str) -> (Option<String>, Option<String>) {
        let names = Names::of("Postgresql");
        let primary = cib.node("pg01").expect("there");
        let name = |node: &Node| node.name.clone();
        (
            candidate(cib, primary, &names).map(name),
            second_copy(cib, own, primary, &names).map(name),
        )
    }

    #[test]
    fn the_synchronous_standby_is_followed_by_the_others() {
        let mut cib = cib(vec![
            node("pg01", &[("status", "PRI"), ("score", "1000")], Some("LATEST")),
            node("pg02", &[("score", "-INFINITY")], Some("STREAMING|POTENTIAL")),
            node("pg03", &[("score", "100")], Some("STREAMING|SYNC")),
        ]);
        let named = |name: &str| Some(name.to_owned());
        assert_eq!(chosen(&cib, "pg03"), (named("pg03"), named("pg02")));
        assert_eq!(chosen(&cib, "pg02"), (named("pg03"), None));
        cib.nodes.get_mut("pg02").expect("there").online = false;
        assert_eq!(chosen(&cib, "pg03"), (named("pg03"), None));
    }

    #[test]
    fn in_a_quorum_one_member_may_leave_only_if_the_others_are_enough() {
        let names = Names::of("Postgresql");
        let member = |name| node(name, &[("score", "100")], Some("STREAMING|QUORUM"));
        for (claim, expected) in [
            ("1 of pg02,pg03 on timeline 1", (Some("pg02"), Some("pg03"))),
            ("2 of pg02,pg03 on timeline 1", (None, None)),
        ] {
            let mut primary = node("pg01", &[("status", "PRI")], Some("LATEST"));
            primary.permanent.insert(names.quorum.clone(), claim.to_owned());
            assert!(primary.quorum_claim(&names).is_some(), "{claim}");
            let cib = cib(vec![primary, member("pg02"), member("pg03")]);
            let (candidate, copy) = chosen(&cib, "pg02");
            assert_eq!((candidate.as_deref(), copy.as_deref()), expected);
        }
    }

    #[test]
    fn a_new_primary_acknowledges_nothing_with_fewer_copies_than_strict_requires() {
        let names = Names::of("Postgresql");
        let member = |name| node(name, &[("score", "100")], Some("STREAMING|QUORUM"));
        let mut primary = node("pg01", &[("status", "PRI")], Some("LATEST"));
        let claim = "2 of pg02,pg03,pg04 on timeline 1";
        primary.permanent.insert(names.quorum.clone(), claim.to_owned());
        let cib = cib(vec![primary, member("pg02"), member("pg03"), member("pg04")]);
        let one = SyncName::Node("pg03".to_owned());
        for (quorum_standbys, strict, expected) in
            [(2, true, &SyncName::Block), (2, false, &one), (1, true, &one)]
        {
            let first = first_sync_name(View {
                own: "pg02",
                cib: &cib,
                names: &names,
                mode: ReplicationMode::Quorum,
                quorum_standbys,
                strict,
                timeline: None,
                waits_for: Some(&one),
                rows: &[],
            });
            assert_eq!(&first, expected, "{quorum_standbys} {strict}");
        }
    }
}
