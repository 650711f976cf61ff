//! The result of a check, and whether it prevents a planned failover.

use pgcm_system::printable::one_line;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The operator is warned; the failover continues.
    Warn,
    /// The failover does not start.
    Refuse,
}

/// Checks that an operator can override by name. Overriding one of these costs time, or causes errors that the operator
/// accepts. A check is not in this list if overriding it could lose a commit, leave clients on an old primary or
/// paused, or ask for a move that cannot happen.
pub const OVERRIDABLE: [&str; 21] = [
    "agent-expected",
    "archive",
    "client-limits",
    "collations",
    "constraints",
    "delay",
    "direct-sessions",
    "disk-space",
    "extensions",
    "failover-requested",
    "health",
    "logical-replication",
    "logical-slots",
    "open-transactions",
    "pgbouncer-login",
    "pgbouncer-secrets",
    "read-only",
    "recovery-commands",
    "replication-login",
    "session-pools",
    "walsenders",
];

/// The check that names what another check could not look at. Its message completes "not checked: ".
pub const UNCHECKED: &str = "unchecked";

/// Checks that name what a move ends or empties. That is shown before the move, and in the history.
pub const LOSSES: [&str; 8] = [
    "backups",
    "blocked-replay",
    "direct-sessions",
    "logical-replication",
    "logical-slots",
    "physical-slots",
    "unlogged-tables",
    "walsenders",
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Short stable name, for example `open-transactions`.
    pub check: String,
    pub severity: Severity,
    /// What was found and what to do.
    pub message: String,
}

impl Finding {
    pub fn warn(check: &str, message: impl Into<String>) -> Self {
        Self::new(check, Severity::Warn, &message.into())
    }

    pub fn refuse(check: &str, message: impl Into<String>) -> Self {
        Self::new(check, Severity::Refuse, &message.into())
    }

    /// A finding if a check on `node` did not look for `what` in `unasked` databases.
    pub fn unasked(node: &str, what: &str, unasked: usize) -> Option<Self> {
        let words = format!(
            "{what} in {unasked} of the databases on {node}; they are too many or too slow, or pgcm cannot log in there"
        );
        (unasked > 0).then(|| Self::warn(UNCHECKED, words))
    }

    /// Makes the message one line: names of users, databases and applications may contain line breaks.
    fn new(check: &str, severity: Severity, message: &str) -> Self {
        Self { check: check.to_owned(), severity, message: one_line(message).into_owned() }
    }
}
