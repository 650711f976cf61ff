//! Decides what the state of Pacemaker means for a move of the primary. No IO. Each finding says what to do.

use std::time::Duration;

use pgcm_pacemaker::{
    UPSTREAM,
    cluster::PacemakerError,
    corosync::Timeouts,
    crm_mon::{FenceEvent, PacemakerView},
    fencing,
};

use crate::{
    manager::{
        NO_PRIMARY,
        pacemaker::{observed::upstream, restore},
    },
    model::{Check, Finding},
};

/// The states in which the DC is not busy with an election or a join, and reacts to changes.
const PLANS: [&str; 3] = ["S_IDLE", "S_POLICY_ENGINE", "S_TRANSITION_ENGINE"];

/// With the defaults, Corosync is faster in a cluster of up to seven nodes.
const SLOW_DETECTION: Duration = Duration::from_secs(15);
/// A busy machine can be silent for this long.
const SHORT_SILENCE: Duration = Duration::from_secs(1);

pub(super) fn roles(view: &PacemakerView) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !view.quorum {
        findings.push(
            Check::Quorum
                .refuse("this side of the cluster has no quorum", "start enough nodes first"),
        );
    }
    let restore = restore::unfinished(view);
    match view.promoted()[..] {
        [_] => {}
        [] if restore.is_some() => findings.extend(restore),
        [] => {
            findings.push(Check::Primary.refuse(
                "no node is promoted",
                format!("look at: crm_mon -Afr -1, and {NO_PRIMARY}"),
            ))
        }
        ref nodes => findings.push(Check::Primary.refuse(
            format!("{} are promoted at the same time", nodes.join(" and ")),
            "stop all but one of them",
        )),
    }
    findings
}

pub(super) fn cluster(view: &PacemakerView) -> Vec<Finding> {
    let mut findings = Vec::from_iter(fencing(view));
    if view.ignores_quorum {
        let words = "no-quorum-policy is `ignore`: if quorum is lost, Pacemaker can promote a node, but pgcm does not \
                     publish it, and clients do not reach it";
        let remedy = "run: crm_attribute --name no-quorum-policy --update stop (a cluster of two nodes also needs \
                      two_node: 1 in corosync.conf)";
        findings.push(Check::NoQuorumPolicy.warn(words, remedy));
    }
    for node in view.nodes.iter().filter(|node| node.standby || !node.online) {
        let name = &node.name;
        let (state, remedy) = match node.online {
            true => ("in standby mode", format!("run: crm_standby --node {name} --delete")),
            false => ("offline", "start it, or Corosync and Pacemaker there".to_owned()),
        };
        findings.push(Check::Nodes.warn(format!("{name} is {state}"), remedy).on(name));
    }
    findings.extend(view.nodes.iter().filter_map(|node| wrong_upstream(view, &node.name)));
    for fails in &view.fail_counts {
        let (node, count) = (&fails.node, &fails.count);
        let words = format!("the resource failed on {node} before ({count} times)");
        findings.push(Check::FailCount.warn(words, cleanup(node)));
    }
    findings
}

/// The resource agent ignores an upstream that does not exist, or that leads back to the node `name`.
fn wrong_upstream(view: &PacemakerView, name: &str) -> Option<Finding> {
    // That of the primary does not count yet.
    let next =
        |name: &&str| upstream(view, view.node(name)?).filter(|_| !view.promoted().contains(name));
    let first = next(&name)?;
    let mut way = std::iter::successors(Some(first), next).take(view.nodes.len());
    let fault = match view.node(first) {
        None => "is no node of this cluster",
        Some(_) if way.any(|it| it == name) => "leads back to it",
        Some(_) => return None,
    };
    let words =
        format!("the upstream {first} of {name} {fault}, so {name} streams from the primary");
    let remedy = format!("run: {} --update NODE", upstream_command(view, name));
    Some(Check::Nodes.warn(words, remedy).on(name))
}

/// The begin of the commands that change the upstream of `node`.
pub(super) fn upstream_command(view: &PacemakerView, node: &str) -> String {
    format!("crm_attribute --node {node} --name {}-{UPSTREAM}", view.resource)
}

/// The remedy for a failure of the resource on `node`.
fn cleanup(node: &str) -> String {
    format!("once the cause is known run: crm_resource --cleanup --node {node}")
}

/// Whether a lost node is certain to accept no more writes.
fn fencing(view: &PacemakerView) -> Option<Finding> {
    Some(if !view.fencing {
        let name = fencing::properties(&view.version)[0];
        Check::Fencing.warn(
            format!("fencing is off ({name}=false): a lost node may continue to accept writes"),
            format!(
                "configure a fencing device and run: crm_attribute --name {name} --update true"
            ),
        )
    } else if view.fencing_devices == 0 {
        let words = "no fencing device is started: Pacemaker cannot switch off a lost primary, and then promotes no other node, unless you fence with a watchdog alone";
        Check::Fencing.warn(words, "configure a device, or look at: crm_mon -Afr -1")
    } else if view.has_fence_history && view.fence_events.is_empty() {
        Check::Fencing.warn("no fencing is on record since Pacemaker was started. If fencing does not work, a lost primary is not replaced", "test it with a standby, whose machine then restarts; run: stonith_admin --reboot NODE")
    } else {
        // The result of a pending one is not known yet.
        let last = view.fence_events.iter().find(|event| event.status != "pending");
        let FenceEvent { action, target, .. } = last.filter(|last| last.status == "failed")?;
        Check::Fencing.warn(
            format!("the last fencing failed ({action} of {target}), so the next one may fail too"),
            format!("fix the device and run: stonith_admin --cleanup --history {target}"),
        )
    })
}

/// Whether Corosync notices a lost node at the right time, and takes no other node for lost.
pub(super) fn detection(Timeouts { token, consensus, nodes }: Timeouts) -> Option<Finding> {
    let takes = token + consensus;
    // Nodes ping each other four times in a token timeout, so one can find a returning node a whole ping after another.
    // Corosync's manual asks for more than `token`, but a fixed value falls a little below that when nodes are added.
    let time_to_agree = token / 2;
    let (words, change) = if nodes > 2 && consensus < time_to_agree {
        let words = format!(
            "Corosync gives the nodes only {consensus:?} to agree on the members of the cluster. When a node returns, \
             for example after a reboot, the primary can lose quorum and be stopped"
        );
        (words, "delete the line `consensus` from")
    } else if takes > SLOW_DETECTION {
        let words = format!(
            "Corosync needs {takes:?} to notice that a machine is lost. If the primary's machine crashes, clients wait \
             that long"
        );
        (words, "set lower values for token and consensus in")
    } else if token < SHORT_SILENCE {
        let words = format!(
            "Corosync decides that a node is lost after {token:?} without an answer, so a node that is just busy may be fenced"
        );
        (words, "set token: 3000 in")
    } else {
        return None;
    };
    let remedy =
        format!("{change} /etc/corosync/corosync.conf on all nodes, and run: corosync-cfgtool -R");
    Some(Check::Corosync.warn(words, remedy))
}

/// Resources and nodes that Pacemaker does not manage now. It accepts the constraint of a move there, but moves
/// nothing.
pub(super) fn maintenance(view: &PacemakerView) -> Vec<Finding> {
    let resource = &view.resource;
    if view.maintenance {
        let words = "the cluster is in maintenance mode, so Pacemaker would move nothing";
        let remedy = "run: crm_attribute --name maintenance-mode --delete";
        return vec![Check::Maintenance.refuse(words, remedy)];
    }
    let promoted = view.promoted();
    let mut findings = Vec::new();
    for name in view.nodes.iter().filter(|node| node.maintenance).map(|node| &*node.name) {
        let remedy = format!("run: crm_attribute --node {name} --name maintenance --delete");
        // The target has its own check. Other nodes do not take part in the move.
        findings.push(if promoted.contains(&name) {
            let why = "so Pacemaker would not demote Postgres there";
            Check::Maintenance.refuse(format!("{name} is in maintenance mode, {why}"), remedy)
        } else {
            Check::Nodes.warn(format!("{name} is in maintenance mode"), remedy)
        });
    }
    // If a node is in maintenance mode, its instance is unmanaged too. A failure that blocks an instance also makes it
    // unmanaged.
    let in_maintenance = |name: &str| view.node(name).is_some_and(|node| node.maintenance);
    let unmanaged = view.instances.iter().filter(|copy| !copy.managed && !copy.blocked);
    let left_alone: Vec<&str> = unmanaged
        .filter_map(|copy| copy.node.as_deref())
        .filter(|name| !in_maintenance(name))
        .collect();
    if !left_alone.is_empty() {
        let words = format!(
            "{resource} is unmanaged on {}, so Pacemaker would not move it",
            left_alone.join(", ")
        );
        let remedy =
            format!("run: crm resource manage {resource} (or: pcs resource manage {resource})");
        findings.push(Check::Maintenance.refuse(words, remedy));
    }
    for name in promoted {
        if view.instance(name).is_some_and(|copy| copy.blocked) {
            let words = format!(
                "{resource} is blocked on {name} by a failure, so Pacemaker would not move it"
            );
            findings.push(Check::Maintenance.refuse(words, cleanup(name)));
        }
    }
    findings
}

/// Whether the DC would start a move at once. During an election or a join, Pacemaker accepts the constraint but does
/// not act on it for up to 20 s. Clients would be paused for that time.
pub(super) fn dc(name: &str, state: Result<String, PacemakerError>) -> Option<Finding> {
    let does = match state {
        Ok(state) if PLANS.contains(&state.as_str()) => return None,
        Ok(state) => format!("is in state {state}"),
        Err(error) => format!("does not answer ({})", error.in_full()),
    };
    let words = format!("the DC, {name}, {does}: Pacemaker would not start a move");
    let remedy =
        format!("try again in 30 seconds, and look at its log on {name} if this continues");
    Some(Check::Pacemaker.refuse(words, remedy))
}

#[cfg(test)]
mod tests {
    use pgcm_pacemaker::crm_mon::Instance;
    use pgcm_testing::Says;

    use super::*;
    use crate::model::Severity::{self, Refuse, Warn};

    const HEALTHY: &str = include_str!("../../../tests/data/crm_mon/healthy/pgcm-trixie.xml");

    /// A healthy cluster with pg01 as primary, after `edit`.
    fn edited(edit: impl FnOnce(&mut PacemakerView)) -> PacemakerView {
        let mut view = PacemakerView::parse(HEALTHY, "Postgresql").expect("recorded");
        edit(&mut view);
        view
    }

    fn copy<'a>(view: &'a mut PacemakerView, node: &str) -> &'a mut Instance {
        let here = |copy: &&mut Instance| copy.node.as_deref() == Some(node);
        view.instances.iter_mut().find(here).expect("a copy on every node")
    }

    /// The only finding of `maintenance`.
    fn left_alone(view: &PacemakerView) -> (String, Severity, String) {
        let found = maintenance(view);
        let [finding] = &found[..] else { panic!("{found:?}") };
        (finding.check.name().to_owned(), finding.severity, finding.to_string())
    }

    #[test]
    fn what_pacemaker_would_leave_where_it_is_refuses_and_names_what_to_run() {
        assert_eq!(maintenance(&edited(|_| {})), []);
        let told = |words: &str| ("maintenance".to_owned(), Refuse, words.to_owned());
        // Maintenance mode of a node shows at its instance too, but is reported once.
        let view = edited(|view| {
            view.nodes[0].maintenance = true;
            copy(view, "pg01").managed = false;
        });
        let words = "pg01 is in maintenance mode, so Pacemaker would not demote Postgres there; run: \
                     crm_attribute --node pg01 --name maintenance --delete";
        assert_eq!(left_alone(&view), told(words));
        let view = edited(|view| view.instances.iter_mut().for_each(|copy| copy.managed = false));
        let words = "Postgresql is unmanaged on pg03, pg01, pg02, so Pacemaker would not move it; run: \
                     crm resource manage Postgresql (or: pcs resource manage Postgresql)";
        assert_eq!(left_alone(&view), told(words));
        let block = |copy: &mut Instance| (copy.managed, copy.blocked) = (false, true);
        let view = edited(|view| block(copy(view, "pg01")));
        let words = "Postgresql is blocked on pg01 by a failure, so Pacemaker would not move it; once \
                     the cause is known run: crm_resource --cleanup --node pg01";
        assert_eq!(left_alone(&view), told(words));
        // Neither matters on a node that is neither the primary nor the target.
        let view = edited(|view| block(copy(view, "pg03")));
        assert_eq!(maintenance(&view), []);
        let view = edited(|view| {
            view.nodes[2].maintenance = true;
            copy(view, "pg03").managed = false;
        });
        let (check, severity, words) = left_alone(&view);
        assert_eq!((check.as_str(), severity), ("nodes", Warn));
        assert!(words.ends_with("run: crm_attribute --node pg03 --name maintenance --delete"));
    }

    #[test]
    fn a_cluster_that_acts_without_quorum_warns() {
        let warns = |view| {
            cluster(view)
                .iter()
                .any(|it| (&it.check, it.severity) == (&Check::NoQuorumPolicy, Warn))
        };
        let healthy = edited(|_| {});
        assert!(!warns(&healthy));
        let text = HEALTHY.replace("no-quorum-policy=\"stop\"", "no-quorum-policy=\"ignore\"");
        let view = PacemakerView::parse(&text, "Postgresql").expect("recorded");
        assert!(warns(&view));
    }

    #[test]
    fn a_dc_that_elects_joins_or_is_silent_refuses() {
        for plans in PLANS {
            assert_eq!(dc("pg01", Ok(plans.to_owned())), None, "{plans}");
        }
        let failed = PacemakerError::Exit { program: "crmadmin", status: 124, reason: "-".into() };
        for (state, words) in [
            (Ok("S_INTEGRATION".to_owned()), "the DC, pg01, is in state S_INTEGRATION: "),
            (Ok("S_NOT_DC".to_owned()), "the DC, pg01, is in state S_NOT_DC: "),
            (Err(failed), "the DC, pg01, does not answer (`crmadmin` ended with status 124"),
        ] {
            let found = dc("pg01", state).expect(words);
            assert_eq!((found.check.name(), found.severity), ("pacemaker", Refuse));
            assert!(found.message.starts_with(words), "{}", found.message);
        }
    }

    #[test]
    fn fencing_that_is_off_without_a_device_untested_or_has_failed_last_warns() {
        assert_eq!(fencing(&edited(|view| view.has_fence_history = false)), None);
        let event = |status: &str| FenceEvent {
            target: "pg03".to_owned(),
            action: "off".to_owned(),
            status: status.to_owned(),
            completed: String::new(),
        };
        let after = |events: &[&str]| {
            let events = events.iter().map(|status| event(status)).collect();
            fencing(&edited(|view| view.fence_events = events))
        };
        for quiet in [&["success", "failed"][..], &["pending", "success"], &["pending"]] {
            assert_eq!(after(quiet), None, "{quiet:?}");
        }
        let off = fencing(&edited(|view| (view.fencing, view.fencing_devices) = (false, 0)));
        let renamed =
            fencing(&edited(|view| (view.fencing, view.version) = (false, "3.0.2".into())));
        let none = fencing(&edited(|view| view.fencing_devices = 0));
        for (found, words) in [
            (after(&[]), "no fencing is on record"),
            (off, "run: crm_attribute --name stonith-enabled --update true"),
            (renamed, "run: crm_attribute --name fencing-enabled --update true"),
            (none, "no fencing device is started"),
            (after(&["failed", "success"]), "run: stonith_admin --cleanup --history pg03"),
            (after(&["pending", "failed"]), "the last fencing failed (off of pg03)"),
        ] {
            let finding = found.expect(words);
            assert_eq!((finding.check.name(), finding.severity), ("fencing", Warn));
            assert!(finding.to_string().says(words), "{}", finding.message);
        }
    }

    #[test]
    fn corosync_should_wait_for_a_busy_node_and_not_for_a_dead_one() {
        let found = |nodes, token_ms, consensus_ms| {
            let [token, consensus] = [token_ms, consensus_ms].map(Duration::from_millis);
            detection(Timeouts { token, consensus, nodes }).map(|finding| finding.to_string())
        };
        for (nodes, token_ms, consensus_ms) in
            [(2, 3000, 300), (3, 3650, 4380), (3, 1000, 1200), (5, 6950, 6000)]
        {
            assert_eq!(found(nodes, token_ms, consensus_ms), None);
        }
        for (nodes, token_ms, consensus_ms, words) in [
            (2, 30_000, 300, "needs 30.3s to notice"),
            (3, 400, 480, "is lost after 400ms"),
            (3, 3650, 300, "only 300ms to agree"),
            (5, 4950, 1500, "only 1.5s to agree"),
            (3, 30_000, 300, "only 300ms to agree"),
        ] {
            let message = found(nodes, token_ms, consensus_ms).expect(words);
            assert!(message.says(words), "{message}");
        }
    }
}
