//! What pgcm needs from a cluster manager. Each one has a directory, and no other module knows which one runs.
//!
//! A [`profile::Profile`] is what every machine knows about a kind of manager. A [`ClusterManager`] is the manager of one
//! node, for its supervise. [`candidate`] chooses the standby that takes over, in the same way for all of them.

pub mod candidate;
pub mod notice;
pub mod pacemaker;
pub mod patroni;
pub mod profile;
pub mod setup;

use std::{error::Error, path::PathBuf, pin::Pin, sync::Arc, time::Duration};

use pgcm_postgres::{lsn::Lsn, standby::Standby};
use pgcm_system::clock;
use serde::{Deserialize, Serialize};
use slog::Logger;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    manager::{notice::Escort, profile::Profile},
    model::{Finding, Health, Observation},
    store::Store,
};

pub use crate::manager::patroni::leader_lock::LockProbe;

/// What to do if no node is the primary.
const NO_PRIMARY: &str = "see docs/guides/failures.md#no-node-may-be-promoted";
/// How long to wait until the new primary stays where it is without the request. A cluster manager may know this only after the
/// first look at it.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// Why the cluster manager did not answer or did not do something. pgcm reports it, but decides nothing by it.
pub type ManagerError = Box<dyn Error + Send + Sync>;

/// The cluster manager, as seen from this node. Each call has a time limit.
#[tonic::async_trait]
pub trait ClusterManager: Send + Sync {
    fn profile(&self) -> &'static dyn Profile;

    fn promotions(&self) -> Promotions;

    /// What must run next to supervise, by name.
    fn tasks(self: Arc<Self>, _: Surroundings) -> Vec<(&'static str, Task)> {
        Vec::new()
    }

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

    /// After how long supervise stops this primary, if the cluster manager is silent from now on. `None` if it would not.
    fn fences_in(&self) -> Option<Duration> {
        None
    }

    /// Returns the state of the cluster, if it is known, and what would prevent or delay a move of the primary to
    /// `target`. If another node is the primary, the list is empty: the supervise there reports it.
    async fn obstacles(&self, target: Option<&str>) -> (Option<Observation>, Vec<Finding>);

    /// Returns the state of the cluster, if it is known, and the health of the cluster manager.
    async fn health(&self) -> (Option<Observation>, Health);

    /// Asks the cluster manager to move the primary. Returns before the move. A new request replaces an earlier one.
    async fn request_move(&self, request: &MoveRequest) -> Result<(), ManagerError>;

    /// Makes the next move to `target` give the new primary a synchronous standby sooner, if that needs a preparation. It
    /// may change a setting, which a supervise of this version restores. `None` forgets an earlier preparation.
    async fn hasten(&self, _target: Option<&str>) -> Result<(), ManagerError> {
        Ok(())
    }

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

    /// For how many standbys commits are meant to wait, if a new primary accepts them with fewer at first. Otherwise 0.
    fn standbys_to_await(&self) -> usize {
        0
    }

    /// Whether commits wait for a standby only until this move has ended.
    fn is_synchronous_for_now(&self) -> bool {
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

    /// Has the Postgres of this node restarted, in the role that it has. Returns when the cluster manager has done its part,
    /// at most after `limit`. A standby first stops being the synchronous one.
    async fn restart(&self, is_primary: bool, limit: Duration) -> Result<(), ManagerError>;

    /// Keeps the cluster manager from dropping the logical slots of a major upgrade, which have these `names`. None ends
    /// that.
    async fn keep_slots(&self, _names: &[String]) -> Result<(), ManagerError> {
        Ok(())
    }

    /// Returns the fencings that the cluster manager remembers, oldest first. Empty if it does not answer.
    async fn fencings(&self) -> Vec<Fencing> {
        Vec::new()
    }
}

/// How supervise learns of a promotion before the next poll.
#[derive(Debug, Clone)]
pub enum Promotions {
    /// The resource agent and the alert poke this socket.
    Announced(PathBuf),
    /// Nobody announces them. Postgres is asked this often.
    Watched(Duration),
}

/// What the tasks of a cluster manager get from supervise.
#[derive(Clone)]
pub struct Surroundings {
    pub store: Arc<Store>,
    /// Set after each poll: the timeline of this node, if it is the primary.
    pub primary: watch::Receiver<Option<u32>>,
    /// `None` unless the operator has set `failover.hold-for-manager`.
    pub escort: Option<Arc<dyn Escort>>,
    pub stop: CancellationToken,
    pub log: Logger,
}

impl Surroundings {
    /// Waits for the next poll, and returns the timeline of this node if it is the primary. `None` at the stop.
    pub async fn next_poll(&mut self) -> Option<Option<u32>> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return None,
            changed = self.primary.changed() => changed.ok()?,
        }
        Some(*self.primary.borrow_and_update())
    }

    /// The same for the next poll that sees the primary on this node.
    pub async fn next_as_primary(&mut self) -> Option<u32> {
        loop {
            if let Some(timeline) = self.next_poll().await? {
                return Some(timeline);
            }
        }
    }
}

/// Work that ends at the stop of its [`Surroundings`].
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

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
