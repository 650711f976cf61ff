//! Pacemaker and supervise: who is promoted, and when clients reach a new primary.

use std::collections::VecDeque;

use crate::{
    cib::Cib,
    simulation::{
        network::{NODES, names},
        server::Role,
        task::Task,
        world::World,
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Monitor,
    Start,
    Stop,
    Promote,
    Demote,
}

/// An action of the resource agent that has begun.
#[derive(Debug, Clone)]
pub(super) struct Action {
    pub(super) operation: Operation,
    pub(super) tasks: VecDeque<Task>,
    pub(super) failed: bool,
}

impl World {
    /// Supervise publishes a new primary, if it reaches a majority of etcd. Then clients reach it.
    pub(super) fn publish(&mut self, node: usize) {
        let reached = (0..3).filter(|other| self.network.talk(node, *other)).count();
        let server = &mut self.servers[node];
        let timeline = server.wal.timeline();
        let is_promoted = server.role == Role::Primary && !server.is_promoted_by_hand;
        if is_promoted && reached >= 2 && timeline > self.published {
            self.published = timeline;
            server.has_clients = true;
        }
    }

    /// Begins an action, unless one runs. Only a monitor is stopped for another action.
    pub(super) fn begin(&mut self, node: usize, operation: Operation) {
        let is_monitor = operation == Operation::Monitor;
        let running = self.actions[node].as_ref().map(|action| action.operation);
        let free = running.is_none_or(|it| it == Operation::Monitor && !is_monitor);
        if !free || !self.network.runs(node) || is_monitor && self.known[node].0 == Role::Stopped {
            return;
        }
        if !is_monitor {
            // Pacemaker's request arrives after the changes of the CIB that led to it.
            while self.network.deliver(node) {}
            self.note(|| format!("{} begins {operation:?}", NODES[node]));
        }
        let tasks = match operation {
            Operation::Monitor => vec![Task::Monitor],
            Operation::Start => vec![Task::Start],
            Operation::Stop => vec![Task::Stop],
            Operation::Promote => vec![Task::Prove, Task::TakeOver],
            Operation::Demote => vec![Task::ShutDown],
        };
        self.actions[node] = Some(Action { operation, tasks: tasks.into(), failed: false });
    }

    /// A promotion is short, so other cuts of the network seldom hit it.
    pub(super) fn isolate_candidate(&mut self, node: usize) {
        if self.actions[node].as_ref().is_some_and(|it| it.operation == Operation::Promote) {
            self.network.isolate(Some(node));
        }
    }

    /// The agent's process is killed. If it was a monitor, that says nothing about the server.
    pub(super) fn kill_agent(&mut self, node: usize) {
        match &mut self.actions[node] {
            Some(action) if action.operation != Operation::Monitor => {
                action.failed = true;
                self.finish(node);
            }
            _ => self.actions[node] = None,
        }
    }

    /// Pacemaker learns how an action ended.
    pub(super) fn finish(&mut self, node: usize) {
        let Some(Action { operation, failed, .. }) = self.actions[node].take() else { return };
        let (role, broken) = self.known[node];
        let actual = self.servers[node].role;
        self.known[node] = match (operation, failed) {
            // A primary that cannot change its replication now is still a primary.
            (Operation::Monitor, failed) => {
                (role, broken || actual != role || failed && actual != Role::Primary)
            }
            (_, true) => (Role::Standby, true),
            (Operation::Start | Operation::Demote, _) => (Role::Standby, false),
            (Operation::Promote, _) => (Role::Primary, false),
            (Operation::Stop, _) => (Role::Stopped, false),
        };
    }

    /// Pacemaker fences lost nodes, starts what is stopped, and promotes the node with the highest score.
    pub(super) fn schedule(&mut self, _: usize) {
        let able = |node: &usize| {
            let network = &self.network;
            network.runs(*node) && network.has_quorum(*node) && network.is_settled(*node)
        };
        let members: Vec<usize> = (0..3).filter(able).collect();
        if members.is_empty() {
            return;
        }
        let cib = self.network.machines[self.random.pick(&members)].cib.clone();
        let is_lost = |node: &usize| !members.contains(node) && cib.nodes[NODES[*node]].expected;
        if let Some(lost) = (0..3).find(is_lost) {
            self.kill_machine(lost);
            return self.network.confirm_fenced(members[0], lost);
        }
        let busy = |node: &usize| {
            self.actions[*node].as_ref().is_some_and(|it| it.operation != Operation::Monitor)
        };
        if members.iter().any(busy) {
            return;
        }
        for &node in &members {
            match self.known[node] {
                (Role::Primary, true) => return self.begin(node, Operation::Demote),
                (Role::Standby, true) => return self.begin(node, Operation::Stop),
                (Role::Stopped, _) if !self.watch.is_barred[node] => {
                    return self.begin(node, Operation::Start);
                }
                _ => {}
            }
        }
        self.place_role(&members, &cib);
    }

    /// Moves the promoted role to a node with the highest score, or where the constraint asks for it.
    fn place_role(&mut self, members: &[usize], cib: &Cib) {
        let score = |node: usize| {
            cib.nodes[NODES[node]].score(names()).filter(|score| score.allows_promotion())
        };
        let best = members.iter().filter_map(|node| score(*node)).max();
        let has_best = |node: &usize| best.is_some() && score(*node) == best;
        let highest: Vec<usize> = members.iter().copied().filter(has_best).collect();
        let wanted = self.target.filter(|node| members.contains(node) && score(*node).is_some());
        let next = wanted.map_or_else(|| highest.clone(), |node| vec![node]);
        match members.iter().copied().find(|node| self.known[*node].0 == Role::Primary) {
            Some(node) if next.contains(&node) => {
                // The role stays there without the constraint.
                if highest == [node] {
                    self.target = None;
                }
            }
            Some(node) => self.begin(node, Operation::Demote),
            None if next.is_empty() => {}
            None => {
                let next = self.random.pick(&next);
                self.begin(next, Operation::Promote);
            }
        }
    }
}
