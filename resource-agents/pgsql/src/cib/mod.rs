//! The nodes and their attributes in the CIB, and what the agent derives from them.

pub(crate) mod archive;
pub(crate) mod attributes;
pub(crate) mod claim;
pub(crate) mod durability;
mod management;
pub(crate) mod mark;
mod preference;
mod rule;
#[cfg(test)]
pub(crate) mod tests;
mod witness;
pub(crate) mod xml;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use pgcm_pacemaker::{
    PORT, STREAMS_FROM, UPSTREAM,
    choice::{CHOSEN, UNDECIDED},
    score::INFINITY,
};
use pgcm_postgres::lsn::Position;

use crate::{
    cib::claim::{DataStatus, Score, Status},
    postgres::quorum::QuorumClaim,
};

/// The attribute names of one resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Names {
    pub(crate) resource: String,
    pub(crate) status: String,
    pub(crate) data_status: String,
    pub(crate) score: String,
    pub(crate) baseline: String,
    pub(crate) address: String,
    pub(crate) port: String,
    pub(crate) shutdown_lsn: String,
    pub(crate) quorum: String,
    pub(crate) wal: String,
    pub(crate) unwatched: String,
    pub(crate) undecided: String,
    pub(crate) chosen: String,
    pub(crate) upstream: String,
    pub(crate) streams_from: String,
}

impl Names {
    /// Names for the resource called `resource`, without a clone's `:N`.
    pub(crate) fn of(resource: &str) -> Self {
        Self {
            resource: resource.to_owned(),
            status: format!("{resource}-status"),
            data_status: format!("{resource}-data-status"),
            score: format!("master-{resource}"),
            baseline: format!("{resource}-master-baseline"),
            address: format!("{resource}-address"),
            port: format!("{resource}-{PORT}"),
            shutdown_lsn: format!("{resource}-shutdown-lsn"),
            quorum: format!("{resource}-quorum"),
            wal: format!("{resource}-wal"),
            unwatched: format!("{resource}-unwatched"),
            undecided: format!("{resource}-{UNDECIDED}"),
            chosen: format!("{resource}-{CHOSEN}"),
            upstream: format!("{resource}-{UPSTREAM}"),
            streams_from: format!("{resource}-{STREAMS_FROM}"),
        }
    }
}

/// Where the other nodes reach the Postgres of `node`. Messages show only the IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Address<'a> {
    pub(crate) node: &'a str,
    pub(crate) ip: &'a str,
    /// `None` if it has the port of this node.
    pub(crate) port: Option<u16>,
}

impl Address<'_> {
    /// Stands for the primary in commands for people, if it is not known.
    pub(crate) const UNKNOWN: Self = Self { node: "PRIMARY", ip: "PRIMARY", port: None };
}

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.ip)
    }
}

/// How much a node is wanted as the primary. Later variants win.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Preference {
    /// Pacemaker does not promote it.
    Banned,
    /// The sum of the operators' scores. 0 without a constraint.
    Score(i64),
    /// It is the target of a planned failover.
    Target,
}

/// One cluster node, as the CIB knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The node is a member of the partition, and its controller runs.
    pub(crate) online: bool,
    /// Pacemaker expects the node to be a member, online or not: it neither left cleanly nor was fenced.
    pub(crate) expected: bool,
    /// A remote or guest node. It has no CIB of its own, and no vote.
    pub(crate) is_remote: bool,
    /// Attributes that are lost when the node leaves the cluster.
    pub(crate) transient: BTreeMap<String, String>,
    /// Attributes that are kept.
    pub(crate) permanent: BTreeMap<String, String>,
    /// The scores of location constraints for the promoted role, by resource.
    pub(crate) preferences: BTreeMap<String, i64>,
    /// The resources whose primary a planned failover is about to move to this node.
    pub(crate) target_of: BTreeSet<String>,
    /// The resources that Pacemaker is promoting here now. Empty with `record-pending=false`.
    pub(crate) promotes: BTreeSet<String>,
}

impl Node {
    /// How much this node is wanted as the primary, compared with others.
    pub(crate) fn preference(&self, names: &Names) -> Preference {
        match self.preferences.get(&names.resource).copied().unwrap_or(0) {
            score if score <= -INFINITY => Preference::Banned,
            _ if self.target_of.contains(&names.resource) => Preference::Target,
            score => Preference::Score(score),
        }
    }

    /// Whether somebody is moving the primary to this node.
    pub(crate) fn is_target(&self, names: &Names) -> bool {
        self.preference(names) >= Preference::Score(INFINITY)
    }

    pub(crate) fn status(&self, names: &Names) -> Option<Status> {
        self.transient.get(&names.status).and_then(|value| Status::named(value))
    }

    pub(crate) fn data_status(&self, names: &Names) -> Option<DataStatus> {
        self.permanent.get(&names.data_status).and_then(|value| DataStatus::parse(value))
    }

    /// Whether the data status counts only from a timeline on.
    pub(crate) fn has_early_claim(&self, names: &Names) -> bool {
        self.permanent.get(&names.data_status).is_some_and(|value| value.contains('@'))
    }

    /// The node's quorum claim. No node is elected by a claim that cannot be read.
    pub(crate) fn quorum_claim(&self, names: &Names) -> Option<QuorumClaim> {
        QuorumClaim::parse(self.permanent.get(&names.quorum)?)
    }

    pub(crate) fn score(&self, names: &Names) -> Option<Score> {
        self.transient.get(&names.score).and_then(|value| Score::parse(value))
    }

    /// Whether its score lets Pacemaker promote the node.
    pub(crate) fn may_be_promoted(&self, names: &Names) -> bool {
        self.score(names).is_some_and(Score::allows_promotion)
    }

    /// Whether the node claims to have every acknowledged commit.
    pub(crate) fn is_complete(&self, names: &Names) -> bool {
        self.data_status(names).is_some_and(DataStatus::is_complete)
    }

    /// Whether the node is online with status `PRI`, whatever its data status is.
    pub(crate) fn is_called_primary(&self, names: &Names) -> bool {
        self.online && self.status(names) == Some(Status::Primary)
    }

    pub(crate) fn address<'a>(&'a self, names: &Names) -> Option<Address<'a>> {
        let ip = self.transient.get(&names.address)?;
        let port = self.permanent.get(&names.port).and_then(|port| port.parse().ok());
        Some(Address { node: &self.name, ip, port })
    }

    /// The standby from which the operator lets this node stream. The primary gives such a node no claim.
    pub(crate) fn upstream(&self, names: &Names) -> Option<&str> {
        self.permanent.get(&names.upstream).map(|it| it.trim()).filter(|it| !it.is_empty())
    }

    /// Whether the node is online, and the agent has run a server there. A node that only votes has none.
    pub(crate) fn has_server(&self, names: &Names) -> bool {
        self.online
            && [&names.status, &names.address].iter().any(|name| self.transient.contains_key(*name))
    }

    /// Whether the agent runs a server on the node. After a reboot it has no status until the first start.
    pub(crate) fn runs(&self, names: &Names) -> bool {
        self.status(names).is_some_and(|status| status != Status::Stopped)
    }

    /// Whether the node has published its WAL, because the claims are in doubt.
    pub(crate) fn has_report(&self, names: &Names) -> bool {
        self.transient.contains_key(&names.wal)
    }

    /// Whether the node has said that it may have commits which no claim covers. That stays when it leaves.
    pub(crate) fn is_unwatched(&self, names: &Names) -> bool {
        self.permanent.contains_key(&names.unwatched)
    }

    /// Whether the operator has chosen the data of this node.
    pub(crate) fn is_chosen(&self, names: &Names) -> bool {
        self.transient.get(&names.chosen).is_some_and(|value| management::is_on(value))
    }

    pub(crate) fn shutdown_position(&self, names: &Names) -> Option<Position> {
        self.transient.get(&names.shutdown_lsn)?.parse().ok()
    }
}

/// The result of one `cibadmin --query`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Cib {
    /// By name.
    pub(crate) nodes: BTreeMap<String, Node>,
    /// Whether Pacemaker fences lost nodes. This is its default.
    pub(crate) fences: bool,
    /// Whether the operator lets Pacemaker promote a node without quorum.
    pub(crate) ignores_quorum: bool,
    /// The resources that Pacemaker leaves alone on all nodes.
    pub(crate) unmanaged: BTreeSet<String>,
    /// Whether an administrator has moved or banned a resource, and has not cleared that yet.
    pub(crate) has_move_by_hand: bool,
    /// When nodes join, Pacemaker keeps the CIB in which this is highest.
    pub(crate) admin_epoch: u32,
    /// Rises by one with each change of the configuration.
    pub(crate) epoch: u32,
    /// The id of the newest [`mark::Mark`]. `None` if its property set does not exist.
    pub(crate) mark: Option<String>,
    /// The node whose data status [`Self::hide_early_claim`] has replaced, and the value that Pacemaker has.
    pub(crate) hidden: Option<(String, String)>,
}

impl Cib {
    /// Hides the claim of node `own` in this copy if it names a timeline that this node does not know yet.
    /// `newest` returns the newest timeline that it knows.
    ///
    /// Such a claim was granted before a promotion. Without the new timeline, this node would begin another one of the
    /// same number.
    pub(crate) fn hide_early_claim(
        &mut self,
        own: &str,
        names: &Names,
        newest: impl FnOnce() -> u32,
    ) {
        let node = self.nodes.get_mut(own);
        let Some(value) = node.and_then(|node| node.permanent.get_mut(&names.data_status)) else {
            return;
        };
        let from = value.split_once('@').and_then(|(_, timeline)| timeline.parse().ok());
        if let Some(from) = from.filter(|from: &u32| newest() < *from) {
            let written = std::mem::replace(value, DataStatus::Disconnected.since_timeline(from));
            self.hidden = Some((own.to_owned(), written));
        }
    }

    pub(crate) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.get(name)
    }

    /// All nodes except `own`.
    pub(crate) fn others<'a>(&'a self, own: &str) -> impl Iterator<Item = &'a Node> + Clone {
        self.nodes.values().filter(move |node| node.name != own)
    }

    pub(crate) fn data_status(&self, node: &str, names: &Names) -> Option<DataStatus> {
        self.node(node)?.data_status(names)
    }

    /// Whether Pacemaker leaves the resource alone on node `own`, or on the last primary.
    pub(crate) fn is_unmanaged(&self, own: &str, names: &Names) -> bool {
        let is_in_maintenance = |node: &Node| {
            let mut values =
                [&node.permanent, &node.transient].map(|it| it.get("maintenance")).into_iter();
            (node.name == own || node.data_status(names) == Some(DataStatus::Latest))
                && values.any(|value| value.is_some_and(|value| management::is_on(value)))
        };
        self.unmanaged.contains(&names.resource) || self.nodes.values().any(is_in_maintenance)
    }

    /// Whether `other` has the same permanent claims of `resource` on every node.
    pub(crate) fn same_claims(&self, other: &Self, resource: &str) -> bool {
        self.claims(resource).eq(other.claims(resource))
    }

    /// Node, name and value of each permanent claim as Pacemaker has it, even if it is hidden in this copy.
    pub(crate) fn written_claims(&self, names: &Names) -> Vec<(&str, &str, &str)> {
        let claims = self.claims(&names.resource).map(|(node, name, value)| match &self.hidden {
            Some((own, written)) if own == node && name == names.data_status => {
                (node, name, &**written)
            }
            _ => (node, name, value),
        });
        claims.collect()
    }

    fn claims(&self, resource: &str) -> impl Iterator<Item = (&str, &str, &str)> {
        let ours =
            move |name: &str| name.strip_prefix(resource).is_some_and(|rest| rest.starts_with('-'));
        self.nodes.values().flat_map(move |node| {
            let claims = node.permanent.iter().filter(move |(name, _)| ours(name));
            claims.map(|(name, value)| (node.name.as_str(), name.as_str(), value.as_str()))
        })
    }

    /// Returns the primary, if it is another node than `own`. It is online, has status `PRI`, and claims to
    /// have every acknowledged commit. Returns `None` if there is no such node, or more than one.
    ///
    /// A demoted primary keeps its status until the first monitor of the new primary. Its claim ended before
    /// the new primary's first write.
    pub(crate) fn primary_other_than<'a>(&'a self, own: &str, names: &Names) -> Option<&'a Node> {
        let mut claiming = self
            .others(own)
            .filter(|node| node.is_complete(names) && node.is_called_primary(names));
        claiming.next().filter(|_| claiming.next().is_none())
    }

    /// Returns a node that is lost and not fenced yet, if `own` sees no other node.
    ///
    /// If `own` still has quorum then, as with Corosync's `two_node`, the lost node has quorum too, and may
    /// be promoting its standby. If Pacemaker does not fence, there is nothing to wait for.
    pub(crate) fn unfenced_other(&self, own: &str) -> Option<&Node> {
        let mut others = self.others(own);
        if !self.fences || others.clone().any(|node| node.online) {
            return None;
        }
        others.find(|node| node.expected)
    }

    /// The nodes that have a CIB.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| !node.is_remote)
    }

    /// The nodes that node `own` can ask for their CIB.
    pub(crate) fn witnesses<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a Node> {
        self.voters().filter(move |node| node.online && node.name != own)
    }

    /// Returns the primary, if a server on `own` that also accepts writes is stale.
    ///
    /// A stale server was started by hand or by the distribution's own service, or was promoted by hand. A
    /// server that Pacemaker promoted has a complete claim, and ended the old primary's claim before its
    /// first write.
    pub(crate) fn primary_instead_of<'a>(&'a self, own: &str, names: &Names) -> Option<&'a Node> {
        let has_newest = |node: &Node| node.data_status(names) == Some(DataStatus::Latest);
        match self.data_status(own, names) {
            Some(DataStatus::Latest) => None,
            Some(DataStatus::Sync) => {
                self.primary_other_than(own, names).filter(|primary| has_newest(primary))
            }
            _ => self.primary_other_than(own, names),
        }
    }

    /// Returns the online nodes other than `own` that Pacemaker could promote: those with the highest score, without
    /// those that a location constraint bans from the promoted role.
    pub(crate) fn promotable_other_than<'a>(&'a self, own: &str, names: &Names) -> Vec<&'a Node> {
        let may = |node: &&Node| {
            node.online
                && node.may_be_promoted(names)
                && node.preference(names) != Preference::Banned
        };
        let candidates: Vec<&Node> = self.others(own).filter(may).collect();
        let highest = candidates.iter().map(|node| node.score(names)).max().flatten();
        candidates.into_iter().filter(|node| node.score(names) == highest).collect()
    }
}
