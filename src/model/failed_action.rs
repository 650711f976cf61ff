//! Actions of the cluster manager that failed on a node, and what to do about them.

use pgcm_system::printable::one_line;
use serde::{Deserialize, Deserializer, Serialize, de::IgnoredAny};

use crate::manager::pacemaker::FailedAction;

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

impl ShownFailure {
    /// `own` is the node that shows the failure. `note` is the last note of that node's resource agent, or the reason
    /// why it cannot be read.
    pub fn new(
        reported: ReportedFailure,
        own: &str,
        note: Result<Option<&FailedAction>, &str>,
    ) -> Self {
        let ReportedFailure { node, action, reason, has_commands } = reported;
        let (commands, hint) = match note {
            _ if node != own => {
                let hint = format!("run `pgcm status` as root on {node} to see the commands");
                (Vec::new(), has_commands.then_some(hint))
            }
            Ok(Some(note)) if note.action == action => (note.commands.clone(), None),
            Ok(_) => (Vec::new(), None),
            Err(why) => (Vec::new(), Some(format!("the commands cannot be shown: {why}"))),
        };
        let hint = lock_file(&node, &reason).or(hint);
        Self { node, action, reason, commands, hint }
    }

    /// The failure as lines for a terminal.
    pub fn text(&self) -> String {
        let mut text = format!("{}: {} failed: {}", self.node, self.action, self.reason);
        for command in &self.commands {
            text.push_str("\n    ");
            text.push_str(&one_line(command));
        }
        if let Some(hint) = &self.hint {
            text.push_str(&format!("\n    ({hint})"));
        }
        text
    }
}

/// What to do if `ocf:heartbeat:pgsql` does not start an old primary because of its lock file. The reason names the
/// file, but does not say when it may be removed.
fn lock_file(node: &str, reason: &str) -> Option<String> {
    let hint = format!(
        "after a planned failover, remove this file on {node}; run: crm_resource --cleanup --node {node}. After a \
         crash, first copy the data again with pg_basebackup"
    );
    reason.starts_with("My data may be inconsistent").then_some(hint)
}

/// Removes duplicates from the failures that several nodes report. A node knows its own failures in full, the others
/// know only what Pacemaker kept. So we keep the report that has commands or the longer text.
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

    #[test]
    fn commands_are_shown_where_they_are_to_be_run_and_nowhere_else() {
        let note = FailedAction {
            node: String::new(),
            action: "start".to_owned(),
            reason: "diverged".to_owned(),
            commands: vec!["pg_rewind".to_owned(), "a\nb".to_owned()],
        };
        let json = serde_json::to_string(&note).expect("JSON");
        let read: ReportedFailure = serde_json::from_str(&json).expect("the same note");
        assert!(read.has_commands && !format!("{read:?}").contains("pg_rewind"), "{read:?}");

        let shown = |own, note, has_commands| {
            ShownFailure::new(failure("pg02", "diverged", has_commands), own, note).text()
        };
        let head = "pg02: start failed: diverged";
        let elsewhere =
            format!("{head}\n    (run `pgcm status` as root on pg02 to see the commands)");
        assert_eq!(shown("pg01", Ok(Some(&note)), true), elsewhere);
        assert_eq!(shown("pg01", Err("denied"), false), head);
        assert_eq!(
            shown("pg02", Ok(Some(&note)), false),
            format!("{head}\n    pg_rewind\n    a\\nb")
        );
        let earlier = FailedAction { action: "stop".to_owned(), ..note.clone() };
        assert_eq!(shown("pg02", Ok(Some(&earlier)), true), head);
        assert_eq!(shown("pg02", Ok(None), true), head);
        let denied = format!("{head}\n    (the commands cannot be shown: denied)");
        assert_eq!(shown("pg02", Err("denied"), true), denied);
    }

    #[test]
    fn the_lock_file_of_another_agent_is_explained_on_every_node() {
        let reason =
            "My data may be inconsistent. You have to remove /tmp/PGSQL.lock file to force start.";
        for own in ["pg01", "pg02"] {
            let shown = ShownFailure::new(failure("pg02", reason, false), own, Ok(None));
            let hint = shown.hint.expect("a hint");
            let remedy =
                "remove this file on pg02; run: crm_resource --cleanup --node pg02. After a crash";
            assert!(hint.contains(remedy), "{hint}");
        }
    }
}
