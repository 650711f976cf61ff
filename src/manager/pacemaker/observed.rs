//! What Pacemaker's view of the cluster means to pgcm.

use pgcm_pacemaker::{
    PORT, STREAMS_FROM, UPSTREAM,
    choice::{self, UNDECIDED},
    cluster::PacemakerError,
    crm_mon::{FenceEvent, Instance, Node, PacemakerView, Role, RoleAfterRemoval},
    date,
    location::is_leftover,
};
use pgcm_postgres::standby::Standby;

use crate::{
    manager::{
        Cascade, Fencing,
        pacemaker::{AGENT, constraints, obstacles},
    },
    model::{
        Check, Component, Member, Observation, Verdict, WithoutRequest, agent_status::CLAIMS,
        finding::joined, observation::Quorum,
    },
};

/// The fencings that worked. Pacemaker lists the newest first.
pub(super) fn fencings(view: &PacemakerView) -> Vec<Fencing> {
    // `on` ends a fencing.
    let is_done = |event: &&FenceEvent| event.status == "success" && event.action != "on";
    let done = view.fence_events.iter().rev().filter(is_done);
    done.filter_map(|event| {
        let ended_unix_ms = date::unix_ms_of(&event.completed)?;
        Some(Fencing { node: event.target.clone(), ended_unix_ms })
    })
    .collect()
}

pub(super) fn quorum_health(view: &Result<PacemakerView, PacemakerError>) -> Component {
    let failed = |words: &str| Component::new("quorum", Verdict::Failed, words);
    let trouble = match view {
        Err(error) => return failed(&error.in_full()),
        Ok(view) if view.dc.is_none() => {
            return failed("Pacemaker has no designated controller yet");
        }
        Ok(view) if !view.quorum => return failed("this side of the cluster has no quorum"),
        Ok(view) if view.maintenance => {
            Some("the cluster is in maintenance mode: there is no automatic failover".to_owned())
        }
        Ok(view) => {
            // While there is a primary, a standby in maintenance prevents no failover.
            let has_primary = !view.promoted().is_empty();
            let mut unmanaged = obstacles::maintenance(view);
            unmanaged.retain(|it| it.check == Check::Maintenance || !has_primary);
            joined(unmanaged)
        }
    };
    Component::of("quorum", trouble, "has quorum")
}

/// Why the resource agent promotes no node, and how to choose one. Only the first node that says so reports it.
pub(super) fn claims_health(view: &PacemakerView, own: &str) -> Option<Component> {
    let mut online = view.nodes.iter().filter(|node| node.online);
    let (node, why) = online.find_map(|node| Some((node, attribute(view, node, UNDECIDED)?)))?;
    let message = format!(
        "no node is promoted, because commits could be lost: {why}. To continue with the data of one node, and drop \
         what only the others have, run: {}",
        choice::command(&view.resource, "NODE")
    );
    let is_due = node.name == own && view.promoted().is_empty();
    is_due.then(|| Component::new(CLAIMS, Verdict::Failed, message))
}

/// What pgcm needs from Pacemaker's answer.
pub(super) fn observation(view: &PacemakerView) -> Observation {
    Observation {
        leader_lock: None,
        lag_limit: None,
        quorum: match view {
            PacemakerView { dc: None, .. } => Quorum::NoController,
            PacemakerView { quorum: false, .. } => Quorum::Absent,
            _ => Quorum::Present,
        },
        promoted: view.promoted().into_iter().map(str::to_owned).collect(),
        is_standby_cluster: false,
        promoting: promoting(view).map(str::to_owned),
        members: view.nodes.iter().map(|node| member(view, node)).collect(),
        without_request: without_request(view),
    }
}

/// Whether the `node` with this `claim` is meant to run Postgres.
///
/// A node that only votes is banned, and has at most the claim that a primary gives each node which does not stream. PAF
/// sets only the promotion score.
pub(super) fn has_had_postgres(view: &PacemakerView, node: &Node, claim: Option<&str>) -> bool {
    let is_banned = view.bans.iter().any(|it| it.node == node.name && it.is_configured());
    node.attributes.contains_key(&format!("master-{}", view.resource))
        || attribute(view, node, "status").is_some()
        || claim.is_some_and(|it| !(is_banned && it == "DISCONNECT"))
}

fn member(view: &PacemakerView, node: &Node) -> Member {
    let runs = view.instance(&node.name).is_some();
    let had_postgres = has_had_postgres(view, node, attribute(view, node, "data-status"));
    Member {
        name: node.name.clone(),
        address: attribute(view, node, "address").and_then(|address| address.parse().ok()),
        port: attribute(view, node, PORT).and_then(|port| port.parse().ok()),
        online: node.online,
        is_lost: node.unclean,
        runs_postgres: runs,
        is_stopped: node.online && !runs && had_postgres,
        // Our resource agent says so.
        is_potential: attribute(view, node, "status") == Some("HS:potential"),
        is_asynchronous: is_asynchronous(view, node),
        is_never_synchronous: upstream(view, node).is_some(),
        is_reserved: false,
        is_detached: false,
        priority: Member::PRIORITY,
        unfit: unfit(view, node),
    }
}

/// The standby from which the operator lets `node` stream.
pub(super) fn upstream<'a>(view: &PacemakerView, node: &'a Node) -> Option<&'a str> {
    attribute(view, node, UPSTREAM)
        .map(str::trim)
        .filter(|it| view.agent == AGENT && !it.is_empty())
}

/// The standbys that say that they stream from another standby. Nobody measures their lag.
pub(super) fn cascades(view: &PacemakerView) -> Vec<Cascade> {
    let cascade = |node: &Node| {
        let streams = node.online
            && view.instance(&node.name).is_some_and(|it| !it.failed)
            && attribute(view, node, "status") == Some("HS:async");
        let upstream = attribute(view, node, STREAMS_FROM)
            .filter(|it| streams && !view.promoted().contains(it))?;
        let standby = Standby {
            name: node.name.clone(),
            address: attribute(view, node, "address").and_then(|it| it.parse().ok()),
            state: "streaming".to_owned(),
            sync_state: "async".to_owned(),
            replay_lag_bytes: 0,
        };
        Some(Cascade { upstream: upstream.to_owned(), standby, replayed: None })
    };
    view.nodes.iter().filter_map(cascade).collect()
}

/// The node's attribute `<resource>-<name>`. The cluster can have several resources that run Postgres.
fn attribute<'a>(view: &PacemakerView, node: &'a Node, name: &str) -> Option<&'a str> {
    node.attributes.get(&format!("{}-{name}", view.resource)).map(String::as_str)
}

/// Whether the resource has `rep_mode=async` and the standby may be promoted. `ocf:heartbeat:pgsql` sets the same
/// attributes, but does not check before a promotion that the standby has everything.
fn is_asynchronous(view: &PacemakerView, node: &Node) -> bool {
    let is = |name: &str, value: &str| attribute(view, node, name) == Some(value);
    view.agent == AGENT && is("status", "HS:async") && is("data-status", "STREAMING|ASYNC")
}

/// The node that Pacemaker is promoting now. By then Pacemaker has demoted or fenced the old primary, and our resource
/// agent lets Postgres leave recovery only when that is allowed. So a server that leaves recovery now is the primary.
///
/// Pacemaker reports the node as promoted some tens of milliseconds later. Clients would wait for that.
fn promoting(view: &PacemakerView) -> Option<&str> {
    let is_well = |node: &Node| node.online && !node.unclean && !node.pending;
    let may_be_touched = |instance: &Instance| instance.managed && !instance.blocked;
    view.promoting().filter(|name| {
        view.agent == AGENT
            && view.node(name).is_some_and(is_well)
            && view.instance(name).is_some_and(may_be_touched)
    })
}

fn without_request(view: &PacemakerView) -> WithoutRequest {
    match view.without_constraint() {
        RoleAfterRemoval::Stays => WithoutRequest::Stays,
        RoleAfterRemoval::Nobody => WithoutRequest::NoPrimary,
        RoleAfterRemoval::Promoting { node } => WithoutRequest::MayMove(format!(
            "Pacemaker has not finished the promotion of {node} or its first monitor, and could take the role back without the constraint"
        )),
        RoleAfterRemoval::Leaves { promoted, rival } => WithoutRequest::MayMove(format!(
            "without the constraint Pacemaker may move the primary from {promoted} to {rival}, which has the same or a \
             higher promotion score until the first monitor of {promoted}"
        )),
    }
}

/// Why Pacemaker would not promote `node`, and what to do about it.
fn unfit(view: &PacemakerView, node: &Node) -> Option<String> {
    let name = &node.name;
    let instance = view.instance(name);
    if node.unclean {
        return Some(format!(
            "{name} is unclean: Pacemaker is waiting for its fencing; name another node"
        ));
    }
    if !node.online || node.pending {
        return Some(format!("{name} is offline in Pacemaker; start it, or name another node"));
    }
    if node.standby {
        return Some(format!(
            "{name} is in standby mode; run: crm node online {name} (or: pcs node unstandby {name})"
        ));
    }
    if node.maintenance {
        return Some(format!(
            "{name} is in maintenance mode; run: crm node ready {name} (or: pcs node unmaintenance {name})"
        ));
    }
    if instance.is_some_and(|instance| instance.failed || instance.blocked) {
        return Some(format!(
            "the resource has failed on {name}; find out why, then run: crm_resource --cleanup --node {name}"
        ));
    }
    if instance.is_none_or(|instance| instance.role != Role::Unpromoted) {
        return Some(format!(
            "Postgres is not running as a standby on {name}; look at: crm_mon -Afr -1"
        ));
    }
    if let Some(upstream) = upstream(view, node) {
        return Some(format!(
            "{name} has the upstream {upstream}, so it must not be promoted; name another node, or run: {} --delete",
            obstacles::upstream_command(view, name)
        ));
    }
    let ban = view.bans.iter().find(|ban| ban.node == *name)?;
    let remedy = if is_leftover(&ban.id) {
        format!("if {name} may be the primary, run: {}", constraints::deletion(&ban.id))
    } else {
        // It may protect clients, for example from a node that has lost its connection.
        format!(
            "find out why it applies: cibadmin --query --xpath \"//rsc_location[.//@id='{}']\"",
            ban.id
        )
    };
    Some(format!(
        "the constraint {} keeps {name} from being promoted; name another node, or {remedy}",
        ban.id
    ))
}
