//! The failed actions of the Postgres resource.

use pgcm_pacemaker::{
    crm_mon::{PacemakerView, Role},
    failure_note::FailedAction,
};

use crate::model::{ReportedFailure, ShownFailure, failed_action::merged};

/// The failures from which Pacemaker has not recovered: Postgres is still down on the node, the change of role has
/// still not happened, or a stop failed. `note` is the last note of the resource agent on node `own`.
/// Pacemaker itself keeps only 128 bytes of the message.
pub(super) fn current(
    view: &PacemakerView,
    own: &str,
    note: Option<ReportedFailure>,
) -> Vec<ReportedFailure> {
    let role_of = |node: &str| {
        let instance = view.instance(node).filter(|instance| !instance.failed);
        instance.map(|instance| &instance.role)
    };
    let reported = view.failures.iter().filter(|failure| {
        let role = role_of(&failure.node);
        let is_over = match failure.task.as_str() {
            "promote" => role == Some(&Role::Promoted),
            "demote" => role == Some(&Role::Unpromoted),
            "stop" => false,
            _ => matches!(role, Some(Role::Promoted | Role::Unpromoted)),
        };
        !is_over
    });
    let reported = reported.map(|failure| ReportedFailure {
        node: failure.node.clone(),
        action: failure.task.clone(),
        reason: if failure.reason.is_empty() { &failure.status } else { &failure.reason }.clone(),
        has_commands: false,
    });
    let mut reported = merged(reported);
    if let Some(mut note) = note {
        own.clone_into(&mut note.node);
        if let Some(known) = reported.iter_mut().find(|known| known.is_same_failure(&note)) {
            *known = note;
        }
    }
    reported
}

/// `own` is the node that shows the failure. `note` is the last note of that node's resource agent, or the reason
/// why it cannot be read.
pub(super) fn shown(
    reported: ReportedFailure,
    own: &str,
    note: Result<Option<&FailedAction>, &str>,
) -> ShownFailure {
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
    ShownFailure { node, action, reason, commands, hint }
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

#[cfg(test)]
mod tests {
    use pgcm_pacemaker::crm_mon::Failure;
    use pgcm_testing::Says;

    use super::*;
    use crate::manager::pacemaker::tests::recordings;

    #[test]
    fn what_came_about_after_all_is_no_failure_any_more() {
        const HEALTHY: &str = include_str!("../../../tests/data/crm_mon/healthy/pgsql-trixie.xml");
        let healthy = PacemakerView::parse(HEALTHY, "Postgresql").expect("a view");
        // pg01 is promoted, pg02 is not.
        for (node, task, is_told) in [
            ("pg01", "promote", false),
            ("pg02", "promote", true),
            ("pg01", "demote", true),
            ("pg02", "demote", false),
            ("pg01", "stop", true),
            ("pg02", "start", false),
            ("pg09", "start", true),
        ] {
            let failure = Failure {
                node: node.to_owned(),
                task: task.to_owned(),
                status: "Error occurred".to_owned(),
                reason: String::new(),
            };
            let view = PacemakerView { failures: vec![failure], ..healthy.clone() };
            assert_eq!(current(&view, "pg03", None).len(), usize::from(is_told), "{node} {task}");
        }
    }

    #[test]
    fn quotes_in_a_reason_are_shown_as_the_agent_wrote_them() {
        let failures = recordings("failed-actions")
            .into_iter()
            .flat_map(|(_, text)| PacemakerView::parse(&text, "Postgresql").unwrap().failures);
        let reasons = Vec::from_iter(failures.map(|it| it.reason));
        assert!(reasons.iter().any(|it| it.starts_with("Instance \"Postgresql\" ")), "{reasons:?}");
    }

    #[test]
    fn a_failed_start_is_told_with_what_the_agent_said_and_in_full_on_its_own_node() {
        let mut shown = 0;
        for (name, text) in recordings("failed-actions") {
            let reason = "diverged from 10.0.0.2, pg_rewind gives up what only this node has";
            let text = text.replace("exitreason=\"\"", &format!("exitreason=\"{reason}\""));
            let view = PacemakerView::parse(&text, "Postgresql").unwrap();
            let failure = view.failures.first().unwrap_or_else(|| panic!("{name}: no failure"));
            let (node, task) = (failure.node.clone(), failure.task.clone());
            let others = current(&view, "pg09", None);
            let copy = view.instance(&node);
            let up = copy.is_some_and(|copy| !copy.failed && copy.role == Role::Unpromoted);
            if up {
                assert!(others.is_empty(), "{name}: Postgres is up again: {others:?}");
                continue;
            }
            assert_eq!(
                (others[0].node.as_str(), others[0].has_commands),
                (node.as_str(), false),
                "{name}"
            );
            assert!(!others[0].reason.is_empty(), "{name}");
            let note = ReportedFailure {
                node: String::new(),
                action: task,
                reason: format!("{reason}: it wrote timeline 1"),
                has_commands: true,
            };
            let own = current(&view, &node, Some(note));
            assert_eq!(
                (own[0].node.as_str(), own[0].has_commands),
                (node.as_str(), true),
                "{name}"
            );
            assert_eq!(merged([others, own.clone()].concat()), own, "{name}");
            shown += 1;
        }
        assert!(shown >= 2, "on both releases a node is stopped");
    }

    fn reported(node: &str, reason: &str, has_commands: bool) -> ReportedFailure {
        let (node, action) = (node.to_owned(), "start".to_owned());
        ReportedFailure { node, action, reason: reason.to_owned(), has_commands }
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
            let shown = super::shown(reported("pg02", "diverged", has_commands), own, note);
            (shown.commands, shown.hint.is_some())
        };
        assert_eq!(shown("pg01", Ok(Some(&note)), true), (vec![], true));
        assert_eq!(shown("pg01", Err("denied"), false), (vec![], false));
        assert_eq!(shown("pg02", Ok(Some(&note)), false), (note.commands.clone(), false));
        let earlier = FailedAction { action: "stop".to_owned(), ..note.clone() };
        assert_eq!(shown("pg02", Ok(Some(&earlier)), true), (vec![], false));
        assert_eq!(shown("pg02", Ok(None), true), (vec![], false));
        assert_eq!(shown("pg02", Err("denied"), true), (vec![], true));
    }

    #[test]
    fn the_lock_file_of_another_agent_is_explained_on_every_node() {
        let reason =
            "My data may be inconsistent. You have to remove /tmp/PGSQL.lock file to force start.";
        for own in ["pg01", "pg02"] {
            let shown = super::shown(reported("pg02", reason, false), own, Ok(None));
            let hint = shown.hint.expect("a hint");
            let remedy =
                "remove this file on pg02; run: crm_resource --cleanup --node pg02. After a crash";
            assert!(hint.says(remedy), "{hint}");
        }
    }
}
