//! Every judgement, one file for each subject. [`crate::model::check`] is their catalogue.

pub(crate) mod agents;
pub(crate) mod answers;
pub(crate) mod archive;
pub mod certificate;
pub(crate) mod clients;
pub(crate) mod clocks;
mod collations;
mod extensions;
pub(crate) mod floating;
pub(crate) mod following;
pub(crate) mod load_balancer;
pub mod logins;
pub(crate) mod losses;
pub(crate) mod permission;
pub mod pgbouncer;
pub mod pgbouncer_files;
pub(crate) mod pool_sizes;
pub(crate) mod promotion;
pub mod replication;
pub(crate) mod replication_login;
pub mod resources;
pub(crate) mod safeguards;
pub(crate) mod session_pools;
pub(crate) mod sessions;
pub(crate) mod settings;
pub(crate) mod slots;
pub mod split_brain;
pub mod status;
pub(crate) mod survey;
pub(crate) mod target;
pub(crate) mod tcp;
pub(crate) mod transactions;
pub(crate) mod upgrade;

use std::time::Duration;

/// Parameters of the planned failover.
#[derive(Debug, Clone)]
pub struct MoveParameters {
    /// The name of the operation. Empty if an older pgcm asks.
    pub operation: String,
    /// Maximum wait for open transactions to end.
    pub pause_timeout: Duration,
    /// Maximum time that clients are paused.
    pub pause_expiry: Duration,
    /// Node to move the primary to. None: the synchronous standby.
    pub target: Option<String>,
    /// Databases of PgBouncer whose sessions the operator allows to be disconnected. `*` stands for all.
    pub disconnectable: Vec<String>,
    /// How long the caller waits for the findings, if it says so.
    pub answer_within: Option<Duration>,
}
