//! The states that make a history worth playing. A search that seldom reaches them proves little.

use crate::{
    parameters::ReplicationMode,
    simulation::{network::names, pacemaker::Operation, server::Role, world::World},
};

/// Whether the second world is in a state. The first one is the world in which the history began.
pub(super) type State = fn(&World, &World) -> bool;

pub(super) const STATES: [(&str, State); 12] = [
    ("a promotion relies on an earlier agreement", |_, now| {
        (0..3).any(|node| {
            let (action, cib) = (now.actions[node].as_ref(), now.read_cib(node, node));
            action.is_some_and(|it| it.operation == Operation::Promote)
                && now.agreed[node].is_some_and(|mark| mark.lasts(&cib, names()))
        })
    }),
    ("another node is promoted in sync mode", |first, now| {
        now.rules.mode == ReplicationMode::Sync && now.primary != first.primary
    }),
    ("another node is promoted in quorum mode", |first, now| {
        now.rules.mode == ReplicationMode::Quorum && now.primary != first.primary
    }),
    ("a planned failover reaches its target", |first, now| {
        now.primary != first.primary && now.primary == now.target
    }),
    ("a new primary acknowledges a commit", |first, now| {
        now.primary != first.primary
            && now.primary.is_some_and(|node| {
                let server = &now.servers[node];
                let newest = now.acknowledged.last().map(|(_, record)| record);
                server.has_clients && newest == server.wal.records.last()
            })
    }),
    ("no primary runs, and a standby lacks an acknowledged commit", |_, now| {
        now.servers.iter().all(|server| server.role != Role::Primary)
            && (0..3).any(|node| now.servers[node].role == Role::Standby && now.lacks(node) > 0)
    }),
    ("Pacemaker promotes a standby that lacks an acknowledged commit", |_, now| {
        (0..3).any(|node| {
            let action = now.actions[node].as_ref();
            action.is_some_and(|it| it.operation == Operation::Promote) && now.lacks(node) > 0
        })
    }),
    ("a commit waits on a primary without quorum", |_, now| {
        now.primary.is_some_and(|node| {
            let server = &now.servers[node];
            server.role == Role::Primary
                && server.acknowledged < server.wal.end()
                && !now.network.has_quorum(node)
        })
    }),
    ("a candidate is cut off while it is promoted", |_, now| {
        (0..3).any(|node| {
            let action = now.actions[node].as_ref();
            action.is_some_and(|it| it.operation == Operation::Promote)
                && now.network.runs(node)
                && (0..3).all(|other| other == node || !now.network.talk(node, other))
        })
    }),
    ("the CIB of a node that was away replaces other claims", |_, now| now.network.went_back),
    ("the nodes have different values of admin_epoch", |_, now| {
        let epoch = |node: usize| now.network.machines[node].cib.admin_epoch;
        epoch(0) != epoch(1) || epoch(1) != epoch(2)
    }),
    ("all servers are stopped", |_, now| {
        now.servers.iter().all(|server| server.role == Role::Stopped)
    }),
];

/// The same for histories with an operator.
pub(super) const STATES_BY_HAND: [(&str, State); 5] = [
    ("the WAL decides a promotion", |_, now| now.watch.has_decided),
    ("a commit that no claim covers is on a new primary", |first, now| {
        let primary = now.primary.filter(|_| now.primary != first.primary);
        let has =
            |record| primary.is_some_and(|node| now.servers[node].wal.records.contains(record));
        now.watch.uncovered.iter().any(|(record, ..)| has(record))
    }),
    ("two branches have commits", |_, now| now.watch.has_diverged),
    ("a node refuses to be rewound", |_, now| now.watch.is_barred.contains(&true)),
    ("the operator chooses a node", |_, now| now.watch.has_chosen),
];

/// For each of the states of its kind, whether a history has reached it.
pub(super) type Reached = [bool; STATES.len()];

pub(super) fn note(reached: &mut Reached, first: &World, now: &World) {
    let states: &[_] = if now.has_operator { &STATES_BY_HAND } else { &STATES };
    for (reached, (_, holds)) in reached.iter_mut().zip(states) {
        *reached = *reached || holds(first, now);
    }
}
