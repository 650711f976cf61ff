//! What the resource agent tells `pgcm rebuild`.

use serde::{Deserialize, Serialize};

/// The action that prints [`Commands`] as JSON. It changes nothing, and Pacemaker never calls it.
pub const ACTION: &str = "copy-commands";

/// What replaces the data of a node by a copy of the primary's, for root's shell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commands {
    pub lines: Vec<String>,
    /// Whether they delete the old data. Otherwise they rename it, or there is none.
    pub delete: bool,
}

impl Commands {
    pub fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}
