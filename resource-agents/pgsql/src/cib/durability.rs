//! Decides whether the claims in this node's CIB are durable: no other CIB can replace them with older ones. No IO.
//!
//! A node's own CIB shows its changes even if the node was just cut off and no other node received them. And when nodes
//! join, Pacemaker keeps the CIB with the highest `admin_epoch`, or else the one with the most changes. So claims are
//! durable if all nodes have them, or if a majority has them with an `admin_epoch` that no other node can have.
//! `resource-agents/README.md#durable-claims` has the proof.

use crate::cib::{Cib, Names, mark::Mark};

/// How far `admin_epoch` must rise. It rises by one only after a majority had the value before, so a node that is
/// away can be one ahead.
const LEAD: u32 = 2;

/// Why the claims may still be lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unconfirmed {
    #[error(
        "only {confirmed} of {nodes} nodes have the same claims as this node's CIB, which is too few"
    )]
    TooFew { confirmed: usize, nodes: usize },
    #[error(
        "{node} is lost but not fenced yet, and may be promoting its standby; if you are sure that it is off, run: \
         stonith_admin --confirm {node}"
    )]
    NotFenced { node: String },
    #[error("this node has no quorum, so the other nodes may have other claims")]
    NoQuorum,
}

/// Enough nodes have the same claims as this node's CIB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Agreement {
    /// Every node of the cluster has them.
    pub(crate) is_unanimous: bool,
    /// These nodes are all members, but no majority. They count only if Corosync gives them quorum.
    pub(crate) needs_quorum: bool,
}

/// Compares the CIB of node `own` with `theirs`, the CIBs that other nodes have shown just now.
///
/// # Errors
/// Unless a majority of the cluster's nodes, or every node that is a member now, has the same claims. Also if `own`
/// sees no other node, and a lost one may still run.
pub(crate) fn agreement(
    cib: &Cib,
    own: &str,
    names: &Names,
    theirs: &[Cib],
) -> Result<Agreement, Unconfirmed> {
    if let Some(lost) = cib.unfenced_other(own) {
        return Err(Unconfirmed::NotFenced { node: lost.name.clone() });
    }
    let agrees = |other: &&Cib| {
        other.admin_epoch == cib.admin_epoch && cib.same_claims(other, &names.resource)
    };
    let confirmed = 1 + theirs.iter().filter(agrees).count();
    let nodes = cib.voters().count();
    let majority = nodes / 2 + 1;
    if confirmed < majority.min(1 + cib.witnesses(own).count()) {
        return Err(Unconfirmed::TooFew { confirmed, nodes });
    }
    Ok(Agreement { is_unanimous: confirmed >= nodes, needs_quorum: confirmed < majority })
}

/// The next step of `admin_epoch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Raise {
    /// Only CIBs with this mark take the step.
    pub(crate) mark: Mark,
    /// The mark must be written first.
    pub(crate) is_first: bool,
    pub(crate) epoch: u32,
}

/// The progress of making claims durable. It continues what an earlier action has left in the CIB.
#[derive(Debug, Clone, Default)]
pub(crate) struct Proof {
    mark: Option<Mark>,
}

impl Proof {
    /// Whether `admin_epoch` was raised already.
    pub(crate) fn has_begun(&self) -> bool {
        self.mark.is_some()
    }

    /// Returns what to write before the nodes are asked again. `None`: the claims of `cib` are durable.
    pub(crate) fn next(&mut self, cib: &Cib, names: &Names, agreed: Agreement) -> Option<Raise> {
        if agreed.is_unanimous {
            return None;
        }
        // With other claims the count begins again: a node that has left meanwhile may have the raised value together
        // with the claims of that time.
        let found = Mark::found(cib, names);
        let found = found.filter(|mark| self.mark == Some(*mark) || mark.is_undisturbed(cib));
        let mark = *self.mark.insert(found.unwrap_or_else(|| Mark::of(cib, names)));
        let raise = Raise { mark, is_first: found.is_none(), epoch: cib.admin_epoch + 1 };
        (cib.admin_epoch < mark.admin_epoch + LEAD).then_some(raise)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cib::tests::{cib, node};

    fn nodes(count: usize, online: usize, claim: &str, admin_epoch: u32) -> Cib {
        let one = |number| crate::cib::Node {
            online: number <= online,
            expected: number <= online,
            ..node(&format!("pg0{number}"), &[], Some(claim))
        };
        Cib { admin_epoch, ..cib((1..=count).map(one).collect()) }
    }

    #[test]
    fn a_majority_or_all_members_must_agree() {
        let names = Names::of("Postgresql");
        for (count, online, agreeing, expected) in [
            (1, 1, 0, Some((true, false))),
            (2, 2, 0, None),
            (2, 2, 1, Some((true, false))),
            (2, 1, 0, Some((false, true))),
            (3, 3, 0, None),
            (3, 3, 1, Some((false, false))),
            (3, 3, 2, Some((true, false))),
            (4, 4, 1, None),
            (5, 2, 1, Some((false, true))),
            (5, 3, 2, Some((false, false))),
        ] {
            let own = nodes(count, online, "LATEST", 7);
            let mut theirs = vec![own.clone(); agreeing];
            theirs.extend([nodes(count, online, "LATEST", 6), nodes(count, online, "other", 7)]);
            let found = agreement(&own, "pg01", &names, &theirs).ok();
            let found = found.map(|agreed| (agreed.is_unanimous, agreed.needs_quorum));
            assert_eq!(found, expected, "{agreeing} others of {count}, {online} online");
        }
    }

    /// Does one round with `claim` while a node is away. Returns the new `admin_epoch`.
    fn round(proof: &mut Proof, cib: &mut Cib, claim: &str) -> Option<u32> {
        cib.nodes = nodes(3, 2, claim, 0).nodes;
        let most = Agreement { is_unanimous: false, needs_quorum: false };
        let raise = proof.next(cib, &Names::of("Postgresql"), most)?;
        cib.mark = Some(raise.mark.to_string());
        cib.epoch += 1 + u32::from(raise.is_first);
        cib.admin_epoch = raise.epoch;
        Some(raise.epoch)
    }

    #[test]
    fn without_all_nodes_the_epoch_rises_twice_for_the_same_claims() {
        let (mut proof, mut cib) = (Proof::default(), nodes(3, 3, "a", 4));
        let all = Agreement { is_unanimous: true, needs_quorum: false };
        assert_eq!(proof.next(&cib, &Names::of("Postgresql"), all), None);
        let next = ["a", "a", "b", "b", "b"].map(|claim| round(&mut proof, &mut cib, claim));
        assert_eq!(next, [Some(5), Some(6), Some(7), Some(8), None]);
    }

    #[test]
    fn an_agreement_lasts_through_one_change_that_leaves_claims_and_nodes_alone() {
        let (names, agreed) = (Names::of("Postgresql"), Cib { epoch: 10, ..nodes(3, 3, "a", 4) });
        let mark = Mark::parse(&Mark::of(&agreed, &names).to_string()).expect("it reads back");
        for (epoch, now, lasts) in [
            (10, nodes(3, 3, "a", 4), true),
            (11, nodes(3, 3, "a", 4), true),
            (12, nodes(3, 3, "a", 4), false),
            (9, nodes(3, 3, "a", 4), false),
            (11, nodes(3, 3, "b", 4), false),
            (11, nodes(3, 3, "a", 5), false),
            (10, nodes(3, 2, "a", 4), false),
        ] {
            let now = Cib { epoch, ..now };
            assert_eq!(mark.lasts(&now, &names), lasts, "{now:?}");
        }
    }

    #[test]
    fn the_next_action_continues_unless_the_configuration_has_changed() {
        let mut cib = nodes(3, 2, "a", 4);
        let next = [0, 0, 0, 2, 1, 0, 0].map(|changes| {
            cib.epoch += changes;
            round(&mut Proof::default(), &mut cib, "a")
        });
        assert_eq!(next, [Some(5), Some(6), None, Some(7), Some(8), Some(9), None]);
    }
}
