//! What pgcm needs from a cluster manager: [`pacemaker`] or [`patroni`].
//!
//! Everything else here is the same for all of them: [`candidate`] chooses the standby that takes over, and [`mover`]
//! asks for the move, waits for the new primary, and withdraws the request.

pub mod candidate;
pub mod pacemaker;
pub mod patroni;

use std::{error::Error, net::IpAddr, time::Duration};

use pgcm_postgres::{lsn::Lsn, standby::Standby};
use pgcm_system::clock;
use serde::{Deserialize, Serialize};

use crate::model::{finding::Finding, health::Health};

/// How an operator sees the cluster as its manager does.
pub const HOW_TO_LOOK: &str = "look at: crm_mon -Afr -1 (Patroni: patronictl list)";

/// Why the cluster manager did not answer or did not do something. pgcm reports it, but decides nothing by it.
pub type ManagerError = Box<dyn Error + Send + Sync>;

/// The cluster manager, as seen from this node. Each call has a time limit.
#[tonic::async_trait]
pub trait ClusterManager: Send + Sync {
    /// Returns the state of the cluster. supervise calls this for each poll, so it must be cheap.
    ///
    /// # Errors
    /// An error never means that there is no primary.
    async fn observe(&self) -> Result<Observation, ManagerError>;

    /// The same, and the standbys that stream from another standby. The primary does not know those.
    ///
    /// With `measure`, each of them is asked how far it has replayed WAL. This takes up to half a second for one that
    /// does not answer.
    async fn observe_cascades(
        &self,
        _measure: bool,
    ) -> Result<(Observation, Vec<Cascade>), ManagerError> {
        Ok((self.observe().await?, Vec::new()))
    }

    /// Returns the state of the cluster, if it is known, and what would prevent or delay a move of the primary to
    /// `target`. If another node is the primary, the list is empty: the supervise there reports it.
    async fn obstacles(&self, target: Option<&str>) -> (Option<Observation>, Vec<Finding>);

    /// Returns the state of the cluster, if it is known, and the health of the cluster manager.
    async fn health(&self) -> (Option<Observation>, Health);

    /// Asks the cluster manager to move the primary. Returns before the move. A new request replaces an earlier one.
    async fn request_move(&self, request: &MoveRequest) -> Result<(), ManagerError>;

    /// Waits until the cluster manager would begin a move at once, at most `limit`.
    ///
    /// # Errors
    /// What it is busy with.
    async fn is_free(&self, limit: Duration) -> Result<(), ManagerError>;

    /// Whether [`Self::obstacles`] names nodes whose Postgres needs a restart.
    fn reports_restarts(&self) -> bool {
        false
    }

    /// Whether a standby is promoted only after a proof that it has all WAL of the old primary. If not, pgcm must make
    /// sure of that.
    fn proves_target(&self) -> bool;

    /// Whether commits are meant to wait for a standby, but a new primary accepts them without one at first.
    fn promotes_without_standby(&self) -> bool {
        false
    }

    /// Asks for the target to become the synchronous standby. Returns before that. The request expires. `standbys` are
    /// those that are connected to the primary.
    async fn request_synchronous(
        &self,
        request: &MoveRequest,
        standbys: &[Standby],
    ) -> Result<(), ManagerError>;

    /// Waits until it is clear that the cluster manager does not carry out `request`, and returns the reason. While a
    /// move is still possible, this does not return.
    async fn dropped(&self, request: &MoveRequest) -> ManagerError;

    /// Returns why the old primary became the primary again within the last `age`, if that is known.
    async fn why_reversed(&self, age: Duration) -> Option<String>;

    /// Returns what may keep the target from being promoted after the old primary has stopped, if something is known.
    fn why_no_primary(&self) -> Option<String> {
        None
    }

    /// Returns pgcm's request, if the cluster manager still has one.
    async fn requested_move(&self) -> Result<Option<MoveRequest>, ManagerError>;

    /// Withdraws pgcm's request. Returns whether there was one. A move that has begun may continue.
    async fn withdraw_move(&self) -> Result<bool, ManagerError>;

    /// Returns the fencings that the cluster manager remembers, oldest first. Empty if it does not answer.
    async fn fencings(&self) -> Vec<Fencing> {
        Vec::new()
    }
}

/// A node that was switched off or restarted by force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fencing {
    pub node: String,
    /// When that was done, in milliseconds since 1970.
    pub ended_unix_ms: u64,
}

/// A request to move the primary.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct MoveRequest {
    /// The node that becomes the primary.
    pub target: String,
    /// When the request expires (RFC 3339 in UTC), even if pgcm dies. Empty if somebody has removed the date.
    pub until: String,
}

impl MoveRequest {
    /// Whether it has expired by this machine's clock.
    pub fn is_over(&self) -> bool {
        clock::is_over(Some(&self.until))
    }
}

/// A standby that streams from another standby, as the cluster manager reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cascade {
    /// The node that it streams from.
    pub upstream: String,
    pub standby: Standby,
    /// How far it has replayed WAL, if it was asked and has answered.
    pub replayed: Option<Lsn>,
}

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
    pub online: bool,
    /// The state of the node is not known. Postgres may still run there until the node has been fenced.
    pub is_lost: bool,
    /// Whether the cluster manager runs Postgres there.
    pub runs_postgres: bool,
    /// Whether this is a node for Postgres where it does not run.
    pub is_stopped: bool,
    /// Whether this standby is the next one to become synchronous.
    pub is_potential: bool,
    /// The operator chose that no commit waits for this standby. A planned failover may still promote it, because the
    /// resource agent first proves that it has received all WAL of the old primary.
    pub is_asynchronous: bool,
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
