//! Actions of the cluster manager that failed on a node, and what to do about them.

use serde::{Deserialize, Deserializer, Serialize, de::IgnoredAny};

/// A failed action as all machines may see it. It is also read from the resource agent's note, without the commands.
///
/// The commands never leave their node, because a command from another machine could come from an attacker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReportedFailure {
    pub node: String,
    /// `start`, `monitor`, …
    pub action: String,
    pub reason: String,
    /// Whether the node has commands to show.
    #[serde(rename = "commands", deserialize_with = "is_any")]
    pub has_commands: bool,
}

fn is_any<'de, D: Deserializer<'de>>(commands: D) -> Result<bool, D::Error> {
    Vec::<IgnoredAny>::deserialize(commands).map(|commands| !commands.is_empty())
}

impl ReportedFailure {
    /// Whether `other` describes the same failure. Its text may be cut off.
    pub(crate) fn is_same_failure(&self, other: &Self) -> bool {
        self.node == other.node && self.action == other.action
    }
}

/// A failed action as `pgcm status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShownFailure {
    pub node: String,
    pub action: String,
    pub reason: String,
    /// Commands that root can run on this node, in order. Empty on other nodes.
    pub commands: Vec<String>,
    /// How to see the commands if they are not shown, or what the reason leaves out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl From<ReportedFailure> for ShownFailure {
    fn from(ReportedFailure { node, action, reason, .. }: ReportedFailure) -> Self {
        Self { node, action, reason, commands: Vec::new(), hint: None }
    }
}

/// Removes duplicates from the failures that several nodes report. A node knows its own failures in full, the others
/// know only what the cluster manager kept. So we keep the report that has commands or the longer text.
pub fn merged(reported: impl IntoIterator<Item = ReportedFailure>) -> Vec<ReportedFailure> {
    let mut merged: Vec<ReportedFailure> = Vec::new();
    for failure in reported {
        let weight = |of: &ReportedFailure| (of.has_commands, of.reason.len());
        match merged.iter_mut().find(|known| known.is_same_failure(&failure)) {
            Some(known) if weight(known) < weight(&failure) => *known = failure,
            Some(_) => {}
            None => merged.push(failure),
        }
    }
    merged.sort_by(|a, b| (&a.node, &a.action).cmp(&(&b.node, &b.action)));
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(node: &str, reason: &str, has_commands: bool) -> ReportedFailure {
        let (node, action) = (node.to_owned(), "start".to_owned());
        ReportedFailure { node, action, reason: reason.to_owned(), has_commands }
    }

    #[test]
    fn the_node_itself_is_believed_over_what_others_heard() {
        let own = failure("pg01", "diverged from 10.0.0.2", true);
        let heard = failure("pg01", "diverged from 1", false);
        for reported in [[own.clone(), heard.clone()], [heard.clone(), own.clone()]] {
            assert_eq!(merged(reported), std::slice::from_ref(&own));
        }
        let other = failure("pg02", "full", false);
        assert_eq!(merged([other.clone(), own.clone()]), [own, other]);
    }
}
