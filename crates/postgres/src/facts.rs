//! Facts that a server reports about itself.

use crate::{lsn::Lsn, standby::Standby};

/// What this node's Postgres reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFacts {
    pub in_recovery: bool,
    /// Whether it accepts writes.
    pub writable: bool,
    /// The timeline that it writes. 0 in recovery.
    pub timeline: u32,
    /// How far it has written WAL or, in recovery, received it. 0 if it has received none.
    pub written: Lsn,
    pub system_identifier: String,
    /// Whether it is a standby that streams WAL now.
    pub streams: bool,
    /// The standbys that are connected to it.
    pub standbys: Vec<Standby>,
}
