//! Checks before a planned failover, for each agent.

pub mod admission;
pub mod certificate;
mod clients;
pub mod clocks;
pub(crate) mod compaction;
pub mod duplicate_name;
pub mod finding;
pub mod health;
pub mod inventory;
pub mod judge;
pub mod namespace;
mod omissions;
mod permission;
pub mod pgbouncer;
pub mod pgbouncer_files;
pub mod proxy;
mod readiness;
mod rejections;
pub mod replication;
pub mod resources;
pub mod supervise;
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
