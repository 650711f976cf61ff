//! Facts that a server reports about itself.

use serde::{Deserialize, Deserializer, de::Error};

use crate::{lsn::Lsn, standby::Standby};

/// What this node's Postgres reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct LocalFacts {
    pub in_recovery: bool,
    /// Whether it accepts writes.
    pub writable: bool,
    /// The timeline that it writes. 0 in recovery.
    #[serde(deserialize_with = "hexadecimal")]
    pub timeline: u32,
    /// How far it has written WAL or, in recovery, received it. 0 if it has received none.
    pub written: Lsn,
    pub system_identifier: String,
    /// Whether it is a standby that streams WAL now.
    pub streams: bool,
    /// When a primary last started its processes, which it also does after the crash of one backend. `None` in recovery,
    /// and for a role that may not see other sessions.
    #[serde(default)]
    pub started_at: Option<String>,
    /// The standbys that are connected to it.
    #[serde(skip)]
    pub standbys: Vec<Standby>,
}

/// Reads a timeline as the names of WAL files have it. Null is 0.
fn hexadecimal<'de, D: Deserializer<'de>>(column: D) -> Result<u32, D::Error> {
    let Some(digits) = Option::<String>::deserialize(column)? else { return Ok(0) };
    u32::from_str_radix(&digits, 16).map_err(|_| D::Error::custom(digits))
}
