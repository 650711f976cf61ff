//! Lets `admin_epoch` rise only in CIBs that have the agreed claims. No IO.
//!
//! A node that has not joined yet applies every write to its old CIB. With the raised value, that CIB could win the join.
//! A write to `<cib>` itself cannot have an XPath as its condition: Pacemaker takes that for the name of a section. So
//! there are two writes. The first has the condition, and leaves a mark. The second breaks the schema of every CIB that
//! lacks the mark, and Pacemaker refuses it there.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

use crate::cib::{Cib, Names};

/// The id of the property set that holds the mark.
pub(super) const SET: &str = "pgcm-claims";

/// Enough nodes agreed on the claims of a CIB of this version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) admin_epoch: u32,
    epoch: u32,
    /// A hash of the claims. If another agent computes it differently, it only writes a new mark.
    claims: u64,
}

impl Mark {
    /// A new mark for `cib`.
    pub(crate) fn of(cib: &Cib, names: &Names) -> Self {
        let mut claims = DefaultHasher::new();
        cib.written_claims(names).hash(&mut claims);
        Self { admin_epoch: cib.admin_epoch, epoch: cib.epoch, claims: claims.finish() }
    }

    /// The mark that `cib` has, if it was made for the same claims.
    pub(crate) fn found(cib: &Cib, names: &Names) -> Option<Self> {
        Self::parse(cib.mark.as_ref()?).filter(|mark| mark.claims == Self::of(cib, names).claims)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(SET)?.split('-').skip(1);
        Some(Self {
            admin_epoch: parts.next()?.parse().ok()?,
            epoch: parts.next()?.parse().ok()?,
            claims: parts.next()?.parse().ok()?,
        })
    }

    /// Whether `cib` has had the same claims ever since, and still has all nodes. One other change may have happened, such
    /// as the request to move. Two could have revoked a claim and granted it again.
    pub(crate) fn lasts(self, cib: &Cib, names: &Names) -> bool {
        Self { epoch: self.epoch, ..Self::of(cib, names) } == self
            && cib.epoch.checked_sub(self.epoch).is_some_and(|changes| changes <= 1)
            && cib.voters().all(|node| node.online)
    }

    /// Whether this mark and the steps of `admin_epoch` are the only changes of the configuration since. Then the claims
    /// were never different in between.
    pub(crate) fn is_undisturbed(self, cib: &Cib) -> bool {
        let steps = cib.admin_epoch.checked_sub(self.admin_epoch);
        steps.is_some_and(|steps| cib.epoch.checked_sub(self.epoch) == Some(1 + steps))
    }

    /// Whether [`Self::write`] changes `cib`.
    #[cfg(test)]
    pub(crate) fn fits(self, cib: &Cib, names: &Names) -> bool {
        Self { epoch: self.epoch, ..Self::of(cib, names) } == self
    }

    /// The arguments of `cibadmin` that write this mark to each CIB with the claims and the `admin_epoch` of `cib`.
    pub(super) fn write(self, cib: &Cib, names: &Names) -> [String; 5] {
        let place = format!("/cib[{}]/configuration/crm_config", condition(cib, names));
        let set = format!(
            "<cluster_property_set id=\"{SET}\"><nvpair id=\"{self}\" name=\"pgcm-claims-epoch\" value=\"{}\"/>\
             </cluster_property_set>",
            self.admin_epoch
        );
        let (verb, place, xml) = match cib.mark {
            Some(_) => ("--replace", format!("{place}/cluster_property_set[@id='{SET}']"), set),
            None => ("--modify", place, format!("<crm_config>{set}</crm_config>")),
        };
        [verb.to_owned(), "--xpath".to_owned(), place, "--xml-text".to_owned(), xml]
    }

    /// The arguments of `cibadmin` that set `admin_epoch` in each CIB with this mark. Any other CIB would get a property
    /// without a name. Pacemaker also refuses a value that is lower than the present one.
    ///
    /// It writes the CIB to disk only if the configuration has changed, and `admin_epoch` is no part of that. So the
    /// value of the property changes with it.
    pub(super) fn raise(self, epoch: u32) -> [String; 3] {
        let xml = format!(
            "<cib admin_epoch=\"{epoch}\"><configuration><crm_config><cluster_property_set id=\"{SET}\">\
             <nvpair id=\"{self}\" value=\"{epoch}\"/></cluster_property_set></crm_config></configuration></cib>"
        );
        ["--modify".to_owned(), "--xml-text".to_owned(), xml]
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SET}-{}-{}-{}", self.admin_epoch, self.epoch, self.claims)
    }
}

/// An XPath predicate for `<cib>`: it has the `admin_epoch` of `cib`, each of its claims, and no other claim.
fn condition(cib: &Cib, names: &Names) -> String {
    let pairs = "configuration/nodes/node/instance_attributes/nvpair";
    let mut all = vec![format!("@admin_epoch={}", cib.admin_epoch)];
    let mut known = vec!["false()".to_owned()];
    for (node, name, value) in cib.written_claims(names) {
        let claim = format!("../../@uname={} and @name={}", literal(node), literal(name));
        all.push(format!("{pairs}[{claim} and string(@value)={}]", literal(value)));
        known.push(claim);
    }
    let prefix = literal(&format!("{}-", names.resource));
    all.push(format!("not({pairs}[starts-with(@name,{prefix})][not({})])", known.join(" or ")));
    all.join(" and ")
}

/// XPath cannot escape a quote.
fn literal(text: &str) -> String {
    if text.contains('\'') {
        format!("concat('{}')", text.replace('\'', "',\"'\",'"))
    } else {
        format!("'{text}'")
    }
}
