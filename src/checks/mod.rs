//! Checks before a planned failover, for each agent.

pub mod admission;
pub mod certificate;
pub(crate) mod clients;
pub mod cluster;
pub(crate) mod compaction;
pub mod judge;
pub mod namespace;
pub(crate) mod omissions;
pub(crate) mod permission;
pub mod pgbouncer;
pub mod pgbouncer_files;
pub(crate) mod readiness;
pub(crate) mod rejections;
pub mod replication;
pub mod resources;
pub mod sessions;
pub mod slots;
mod tcp;

use std::time::Duration;

/// Parameters of the planned failover.
#[derive(Debug, Clone)]
pub struct MoveParameters {
    /// Maximum wait for open transactions to end.
    pub pause_timeout: Duration,
    /// Maximum time that clients are paused.
    pub pause_expiry: Duration,
    /// Node to move the primary to. None: the synchronous standby.
    pub target: Option<String>,
}
