//! The cluster as its manager sees it.

use std::net::IpAddr;

use pgcm_postgres::standby::Standby;

use crate::model::LeaderLock;

/// The state of the cluster, as its manager reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    pub quorum: Quorum,
    /// The nodes that have the role of the primary. Two of them are a split brain.
    pub promoted: Vec<String>,
    /// All nodes follow a primary in another cluster, so there is none here.
    pub is_standby_cluster: bool,
    /// The node that is becoming the primary. There is no other primary any more, and as soon as Postgres on this node
    /// leaves recovery, it is the primary.
    pub promoting: Option<String>,
    pub members: Vec<Member>,
    pub without_request: WithoutRequest,
    /// `None` if the cluster manager fences a silent node before it promotes another one, or has no other node.
    pub leader_lock: Option<LeaderLock>,
    /// After a failure, the cluster manager promotes no standby that lacks more bytes of WAL. `None` if it has no such rule.
    pub lag_limit: Option<u64>,
}

/// Whether this part of the cluster may decide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quorum {
    Present,
    Absent,
    /// The nodes have not chosen yet which of them decides.
    NoController,
}

/// What happens to the primary when pgcm withdraws its request to move it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WithoutRequest {
    /// It stays on its node.
    Stays,
    /// No node is the primary, or more than one.
    NoPrimary,
    /// The cluster manager could move it again, for this reason.
    MayMove(String),
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    /// Where the other nodes reach its Postgres. Only pgcm's resource agent says that.
    pub address: Option<IpAddr>,
    /// The port of its Postgres, if that is known.
    pub port: Option<u16>,
    pub online: bool,
    /// The state of the node is not known. Postgres may still run there until the node has been fenced.
    pub is_lost: bool,
    /// Whether the cluster manager runs Postgres there.
    pub runs_postgres: bool,
    /// Whether this is a node for Postgres where it does not run.
    pub is_stopped: bool,
    /// Whether this standby is the next one to become synchronous.
    pub is_potential: bool,
    /// The operator chose that no commit waits for this standby. A planned failover may still promote it: the cluster
    /// manager proves that it has received all WAL of the old primary, or pgcm makes it synchronous for the move.
    pub is_asynchronous: bool,
    /// The operator chose that it never becomes synchronous.
    pub is_never_synchronous: bool,
    /// The operator chose that clients do not read there.
    pub is_reserved: bool,
    /// The operator chose that it gets WAL only from the archive.
    pub is_detached: bool,
    /// Of standbys that have the same WAL, the operator prefers the one with the highest number as the next primary.
    pub priority: i64,
    /// Why it cannot be promoted now, and what to do about it.
    pub unfit: Option<String>,
}

impl Member {
    /// The `priority` if the operator gave none.
    pub const PRIORITY: i64 = 1;
}

/// The name of this machine is not one of the cluster's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has no node {node}, only {}; set node.name in pgcm's configuration to the name that this machine has \
     in the cluster, and restart pgcm", .known.join(", ")
)]
pub struct UnknownNode {
    node: String,
    known: Vec<String>,
}

impl Observation {
    /// An error if `node` is not a node of the cluster.
    pub fn unknown(&self, node: &str) -> Option<UnknownNode> {
        let known: Vec<_> = self.members.iter().map(|member| member.name.clone()).collect();
        let is_unknown = !known.is_empty() && !known.iter().any(|name| name == node);
        is_unknown.then(|| UnknownNode { node: node.to_owned(), known })
    }

    pub fn has_quorum(&self) -> bool {
        self.quorum == Quorum::Present
    }

    /// The node with that name.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Those of `standbys` that may take over although no commit waits for them. If commits should wait for one, the
    /// list is empty.
    pub fn asynchronous(&self, standbys: &[Standby]) -> Vec<String> {
        let of = |standby: &Standby| self.member(&standby.name);
        let is_awaited = |one: &Standby| {
            one.is_synchronous() || of(one).is_some_and(|member| member.is_potential)
        };
        if standbys.iter().any(is_awaited) {
            return Vec::new();
        }
        let may = |one: &&Standby| {
            one.state == "streaming" && of(one).is_some_and(|member| member.is_asynchronous)
        };
        standbys.iter().filter(may).map(|standby| standby.name.clone()).collect()
    }

    /// Whether `node` is the only primary, as far as the cluster manager knows.
    pub fn is_primary(&self, node: &str) -> bool {
        self.promoted == [node]
    }

    /// Whether `node` is online and its state is known.
    pub fn is_well(&self, node: &str) -> bool {
        self.member(node).is_some_and(|member| member.online && !member.is_lost)
    }
}
