//! A rewind of a node, as the history and an event report it.

use serde::{Deserialize, Serialize};

/// The WAL that a node has dropped to follow the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub node: String,
    pub primary: String,
    /// The position from which the WAL was dropped.
    pub from: String,
    /// False only if that WAL is known to have no commit.
    pub may_have_commits: bool,
    /// The directory on `node` that has a copy.
    pub kept_in: Option<String>,
    /// Whether the copy has all of that WAL.
    pub is_whole: bool,
}

impl Rewind {
    /// What happened, in one sentence.
    pub fn text(&self) -> String {
        let Self { node, primary, from, may_have_commits, kept_in, is_whole } = self;
        let commits = if *may_have_commits { "may have commits" } else { "has no commit" };
        let kept = match kept_in {
            Some(dir) if *is_whole => format!("is kept in {dir}"),
            Some(dir) => format!("is kept only in part, in {dir}"),
            None => "could not be kept".to_owned(),
        };
        format!(
            "{node} was rewound to follow {primary}; its WAL from {from} on {commits}, and {kept}"
        )
    }
}
