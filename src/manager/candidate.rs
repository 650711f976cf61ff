//! Chooses the standby that becomes primary in a planned failover.

use std::cmp::Reverse;

use pgcm_postgres::standby::{self, Standby};

use crate::model::{Observation, finding::joined};

/// Why the primary cannot move. Each message says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoSuccessor {
    #[error("no standby is synchronous and streaming ({}); wait for one, or find out why they lag", seen(.standbys))]
    NoneSynchronous { standbys: Vec<Standby> },
    #[error("{node} is already the primary; name one of its standbys")]
    AlreadyPrimary { node: String },
    #[error("the cluster has no node {node}; its nodes are {}", .known.join(", "))]
    Unknown { node: String, known: Vec<String> },
    #[error("{reason}")]
    Unfit { reason: String },
    #[error(
        "{node} is not connected to the primary; if its Postgres runs, its application_name must be its node name"
    )]
    NotConnected { node: String },
    #[error(
        "several servers stream under the name {node}; stop the one that is not {node}, or change its application_name"
    )]
    SharedName { node: String },
    #[error("{node} is in state {state}, not streaming; wait until it has caught up")]
    NotStreaming { node: String, state: String },
    #[error(
        "{node} streams, but the resource agent does not allow its promotion yet; wait for the next monitor of the \
         primary, or name {}", .others.join(" or ")
    )]
    NotAllowedYet { node: String, others: Vec<String> },
    #[error(
        "{node} is {sync_state}, not synchronous, and may lack commits{}",
        synchronous.as_ref().map(|node| format!("; name {node}, or nothing")).unwrap_or_default()
    )]
    NotSynchronous { node: String, sync_state: String, synchronous: Option<String> },
}

fn seen(standbys: &[Standby]) -> String {
    let one = |s: &Standby| format!("{} is {}, {}", s.name, s.state, s.sync_state);
    joined(standbys.iter().map(one)).unwrap_or_else(|| "none is connected".to_owned())
}

/// Chooses the standby that becomes primary: `wanted`, if it qualifies. Without `wanted`, the synchronous standby, or
/// an asynchronous one if the operator chose that no commit waits. If there are several, the one with the least WAL to
/// replay, and then the one with the highest priority.
///
/// `standbys` are the standbys that are connected to the primary.
///
/// # Errors
/// [`NoSuccessor`] with the reason, and what to do.
pub fn choose<'a>(
    seen: &Observation,
    primary: &str,
    standbys: &'a [Standby],
    wanted: Option<&str>,
) -> Result<&'a Standby, NoSuccessor> {
    if let Some(node) = wanted {
        return qualifies(seen, primary, standbys, node);
    }
    let asynchronous = seen.asynchronous(standbys);
    let may = |standby: &&Standby| standby.is_synchronous() || asynchronous.contains(&standby.name);
    let mut candidates: Vec<_> = standbys.iter().filter(may).collect();
    candidates.sort_by_key(|standby| {
        let (lag, name) = standby.rank();
        (lag, Reverse(seen.member(name).map(|member| member.priority)), name)
    });
    let mut last = None;
    for standby in candidates {
        match qualifies(seen, primary, standbys, &standby.name) {
            Ok(standby) => return Ok(standby),
            Err(why) => last = Some(why),
        }
    }
    Err(last.unwrap_or_else(|| NoSuccessor::NoneSynchronous { standbys: standbys.to_vec() }))
}

fn qualifies<'a>(
    seen: &Observation,
    primary: &str,
    standbys: &'a [Standby],
    name: &str,
) -> Result<&'a Standby, NoSuccessor> {
    let node = name.to_owned();
    if name == primary {
        return Err(NoSuccessor::AlreadyPrimary { node });
    }
    let Some(member) = seen.member(name) else {
        let known = seen.members.iter().map(|member| member.name.clone()).collect();
        return Err(NoSuccessor::Unknown { node, known });
    };
    if let Some(reason) = member.unfit.clone() {
        return Err(NoSuccessor::Unfit { reason });
    }
    // A standby that reconnects can have two connections for a moment.
    let named = standbys.iter().filter(|standby| standby.name == name);
    let Some(standby) = named.min_by_key(|standby| standby.state != "streaming") else {
        return Err(NoSuccessor::NotConnected { node });
    };
    if standby.state != "streaming" {
        return Err(NoSuccessor::NotStreaming { node, state: standby.state.clone() });
    }
    // The primary cannot tell which of them confirmed a commit.
    if standby::duplicates(standbys).contains_key(name) {
        return Err(NoSuccessor::SharedName { node });
    }
    let asynchronous = seen.asynchronous(standbys);
    if !standby.is_synchronous() && !asynchronous.contains(&node) {
        if !asynchronous.is_empty() {
            return Err(NoSuccessor::NotAllowedYet { node, others: asynchronous });
        }
        let synchronous = standbys.iter().find(|s| s.is_synchronous()).map(|s| s.name.clone());
        let sync_state = standby.sync_state.clone();
        return Err(NoSuccessor::NotSynchronous { node, sync_state, synchronous });
    }
    Ok(standby)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::pacemaker::tests::{asynchronous, recorded};

    fn standby(name: &str, sync_state: &str) -> Standby {
        Standby {
            name: name.to_owned(),
            address: None,
            state: "streaming".to_owned(),
            sync_state: sync_state.to_owned(),
            replay_lag_bytes: 0,
        }
    }

    #[test]
    fn the_synchronous_standby_is_chosen_and_others_are_told_why_not() {
        let (_, seen) = recorded("healthy").remove(0);
        let primary = seen.promoted[0].clone();
        let names: Vec<_> =
            seen.members.iter().map(|m| m.name.as_str()).filter(|&name| name != primary).collect();
        let standbys = [standby(names[0], "potential"), standby(names[1], "sync")];
        let chosen = |wanted| choose(&seen, &primary, &standbys, wanted);
        assert_eq!(chosen(None).unwrap().name, names[1]);
        assert_eq!(chosen(Some(names[1])).unwrap().name, names[1]);
        assert!(matches!(chosen(Some(names[0])), Err(NoSuccessor::NotSynchronous { .. })));
        assert!(matches!(chosen(Some(&primary)), Err(NoSuccessor::AlreadyPrimary { .. })));
        assert!(matches!(chosen(Some("pg09")), Err(NoSuccessor::Unknown { .. })));
        let copied = [standbys[0].clone(), standbys[1].clone(), standbys[1].clone()];
        let copied = choose(&seen, &primary, &copied, None).unwrap_err();
        assert!(matches!(copied, NoSuccessor::SharedName { .. }), "{copied}");
        let alone = choose(&seen, &primary, &[], None).unwrap_err();
        assert!(matches!(alone, NoSuccessor::NoneSynchronous { .. }), "{alone}");
    }

    #[test]
    fn an_asynchronous_standby_takes_over_only_if_our_agent_proves_that_it_has_everything() {
        for (is_ours, mut seen) in asynchronous() {
            let primary = seen.promoted[0].clone();
            let names: Vec<String> = seen
                .members
                .iter()
                .map(|m| m.name.clone())
                .filter(|name| *name != primary)
                .collect();
            let mut standbys = [standby(&names[0], "async"), standby(&names[1], "async")];
            standbys[0].replay_lag_bytes = 1 << 30;
            let chosen = |seen: &Observation, standbys: &[Standby], wanted| {
                choose(seen, &primary, standbys, wanted).map(|standby| standby.name.clone())
            };
            if !is_ours {
                let none = chosen(&seen, &standbys, None);
                assert!(matches!(none, Err(NoSuccessor::NoneSynchronous { .. })), "{none:?}");
                let named = chosen(&seen, &standbys, Some(&names[1]));
                assert!(matches!(named, Err(NoSuccessor::NotSynchronous { .. })), "{named:?}");
                continue;
            }
            assert_eq!(chosen(&seen, &standbys, None), Ok(names[1].clone()));
            assert_eq!(chosen(&seen, &standbys, Some(&names[0])), Ok(names[0].clone()));

            // The mode has just been changed.
            let [first, second] = standbys.clone();
            let mixed = [first, Standby { sync_state: "sync".to_owned(), ..second }];
            let named = chosen(&seen, &mixed, Some(&names[0]));
            assert!(matches!(named, Err(NoSuccessor::NotSynchronous { .. })), "{named:?}");

            // The first one has just been started.
            let restarted = seen.members.iter_mut().find(|member| member.name == names[0]);
            restarted.expect("a member").is_asynchronous = false;
            let named = chosen(&seen, &standbys, Some(&names[0]));
            let others = vec![names[1].clone()];
            assert_eq!(named, Err(NoSuccessor::NotAllowedYet { node: names[0].clone(), others }));
            "catchup".clone_into(&mut standbys[1].state);
            let none = chosen(&seen, &standbys, None);
            assert!(matches!(none, Err(NoSuccessor::NoneSynchronous { .. })), "{none:?}");
        }
    }

    #[test]
    fn a_node_in_standby_mode_is_no_successor_even_if_synchronous() {
        for (name, seen) in recorded("node-in-standby") {
            let primary = seen.promoted[0].clone();
            let is_in_standby = |unfit: &String| unfit.contains("standby mode");
            let mut members = seen.members.iter();
            let node =
                members.find(|member| member.unfit.as_ref().is_some_and(is_in_standby)).unwrap();
            let standbys = [standby(&node.name, "sync")];
            let why = choose(&seen, &primary, &standbys, None).unwrap_err();
            assert_eq!(Some(why.to_string()), node.unfit, "{name}");
        }
    }
}
