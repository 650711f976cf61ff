//! What the resource agent tells supervise about the last `pg_rewind` of its node.

use serde::{Deserialize, Serialize};

/// The subject of the [note](crate::agent_notes).
pub const REWOUND: &str = "rewound";

/// The WAL that a rewind has dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindNote {
    pub began_unix_ms: u64,
    /// The node whose history it has now.
    pub primary: String,
    /// The position from which the WAL was dropped.
    pub from: String,
    /// False only if that WAL is known to have no commit.
    pub may_have_commits: bool,
    /// The directory with the copy. `None` if nothing could be kept.
    pub kept_in: Option<String>,
    /// Whether the copy has all of that WAL.
    pub is_whole: bool,
}

impl RewindNote {
    pub fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}
