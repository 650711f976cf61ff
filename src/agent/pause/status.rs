//! What the other tasks of an agent see of its pauses.

use std::time::{Duration, Instant};

/// The state and counters of a [`Pauser`](super::Pauser).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PauseStatus {
    /// A pause was requested, and no check has shown since that traffic flows.
    pub paused: bool,
    /// When the current pause began.
    pub paused_at: Option<Instant>,
    /// How long the previous pause lasted, until a check showed that traffic flows.
    pub last: Option<Duration>,
    /// The attempt that owns the pause.
    pub attempt: Option<String>,
    /// The databases that pgcm holds one by one, with `PAUSE <db>`.
    pub databases: Vec<String>,
    /// When the first held database is overdue: its hold has expired, and a resume has had its time.
    pub overdue_at: Option<Instant>,
    /// Whether some databases are held because the primary is gone.
    pub in_outage: bool,
    /// How often databases began to be held because the primary was gone.
    pub outages: u64,
    /// The attempt whose try to pause has begun with single databases.
    pub draining: Option<String>,
    /// Clients are held, or their pools are opening again at a primary.
    pub is_rush: bool,
    /// Pauses that were confirmed.
    pub pauses: u64,
    /// Pauses that failed. Traffic was resumed.
    pub failures: u64,
    /// Pauses that were ended by their expiry.
    pub expiries: u64,
}
