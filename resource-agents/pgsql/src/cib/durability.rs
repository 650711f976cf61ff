//! Decides whether the claims in this node's CIB are durable: no other CIB can replace them with older ones. No IO.
//!
//! A node's own CIB shows its changes even if the node was just cut off and no other node received them. And when nodes
//! join, Pacemaker keeps the CIB with the highest `admin_epoch`, or else the one with the most changes. So claims are
//! durable if all nodes have them, or if a majority has them with an `admin_epoch` that no other node can have.
//! `docs/decisions/0005-durable-claims-in-the-cib.md` has the proof.

use crate::cib::{Cib, Names};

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
    let nodes = cib.nodes.len();
    let majority = nodes / 2 + 1;
    if confirmed < majority.min(1 + cib.witnesses(own).count()) {
        return Err(Unconfirmed::TooFew { confirmed, nodes });
    }
    Ok(Agreement { is_unanimous: confirmed >= nodes, needs_quorum: confirmed < majority })
}

/// The progress of making claims durable.
#[derive(Debug, Clone, Default)]
pub(crate) struct Proof {
    /// The first CIB with the present claims on which enough nodes agreed.
    first: Option<Cib>,
}

impl Proof {
    /// Whether `admin_epoch` was raised already.
    pub(crate) fn has_begun(&self) -> bool {
        self.first.is_some()
    }

    /// Returns the `admin_epoch` to write before the nodes are asked again. `None`: the claims of `cib` are durable.
    pub(crate) fn next_epoch(
        &mut self,
        cib: &Cib,
        names: &Names,
        agreed: Agreement,
    ) -> Option<u32> {
        if agreed.is_unanimous {
            return None;
        }
        // A node that has left meanwhile may have the raised value together with the claims of that time.
        self.first.take_if(|first| !first.same_claims(cib, &names.resource));
        let first = self.first.get_or_insert_with(|| cib.clone());
        (cib.admin_epoch < first.admin_epoch + LEAD).then_some(cib.admin_epoch + 1)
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

    #[test]
    fn without_all_nodes_the_epoch_rises_twice_for_the_same_claims() {
        let names = Names::of("Postgresql");
        let most = Agreement { is_unanimous: false, needs_quorum: false };
        let mut proof = Proof::default();
        let all = Agreement { is_unanimous: true, ..most };
        assert_eq!(proof.next_epoch(&nodes(3, 3, "a", 4), &names, all), None);
        let rounds = [("a", 4), ("a", 5), ("b", 6), ("b", 7), ("b", 8)];
        let next =
            rounds.map(|(claim, epoch)| proof.next_epoch(&nodes(3, 2, claim, epoch), &names, most));
        assert_eq!(next, [Some(5), Some(6), Some(7), Some(8), None]);
    }
}
