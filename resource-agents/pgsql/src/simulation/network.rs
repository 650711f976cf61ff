//! Machines, the network between them, and the CIB of each.
//!
//! Corosync delivers changes of the CIB to all members in the same order, but not at the same moment. If a member is
//! lost, the others notice that later. Until then one node can still write: it sees its own change at once, and the
//! others never receive it. A node that comes back can receive changes before it has joined, and applies them to its old
//! CIB.

use std::{collections::VecDeque, rc::Rc, sync::LazyLock};

use crate::cib::{Cib, Names, Node, mark::Mark};

pub(super) const NODES: [&str; 3] = ["pg01", "pg02", "pg03"];

/// A new value of a node's attribute. `None` deletes it.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) node: usize,
    pub(super) permanent: bool,
    pub(super) name: String,
    pub(super) value: Option<String>,
}

/// What Corosync delivers.
#[derive(Debug, Clone)]
pub(super) enum Message {
    Attribute(Change),
    /// Only for CIBs with the claims and the `admin_epoch` for which it was made.
    Mark(Mark),
    /// Only for CIBs with the mark, if there is one.
    AdminEpoch(u32, Option<Mark>),
    /// A change of the configuration that does not matter to the agent.
    Other,
}

#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub(super) on: bool,
    pub(super) frozen: bool,
    /// The members of the cluster, as this node knows them.
    members: [bool; 3],
    /// It receives the changes of other nodes, although it has not joined them.
    listens: bool,
    /// A majority has lost this node and must fence it.
    doomed: bool,
    pub(super) cib: Rc<Cib>,
    /// `epoch` and `num_updates` of its CIB: how often the configuration has changed, and the status since then.
    changes: (u32, u32),
    /// The last membership with quorum that this node was in. Pacemaker does not know that.
    last_quorum: u32,
    /// Changes on their way to this node, and who made them.
    inbox: VecDeque<(usize, Message)>,
    /// Values that the attribute daemon has not written yet.
    outbox: VecDeque<Change>,
}

#[derive(Debug, Clone)]
pub(super) struct Network {
    pub(super) machines: Vec<Machine>,
    /// The node that is cut off from the others.
    cut: Option<usize>,
    /// The one node that can write while a lost member is not noticed.
    speaker: Option<usize>,
    memberships: u32,
    /// Whether a node that was away has replaced the claims of nodes that had quorum meanwhile.
    pub(super) went_back: bool,
}

impl Network {
    pub(super) fn new() -> Self {
        let node = |name: &str| Node { name: name.to_owned(), ..Node::default() };
        let nodes = NODES.map(|name| (name.to_owned(), node(name))).into();
        let mut machine = Machine {
            on: true,
            frozen: false,
            members: [true; 3],
            listens: false,
            doomed: false,
            cib: Rc::new(Cib { nodes, fences: true, ..Cib::default() }),
            changes: (0, 0),
            last_quorum: 0,
            inbox: VecDeque::new(),
            outbox: VecDeque::new(),
        };
        machine.show_members();
        Self {
            machines: vec![machine; 3],
            cut: None,
            speaker: None,
            memberships: 0,
            went_back: false,
        }
    }

    /// An operator adds, changes or removes a location constraint for the promoted role.
    pub(super) fn prefer(&mut self, node: usize) {
        for machine in &mut self.machines {
            let nodes = &mut Rc::make_mut(&mut machine.cib).nodes;
            let scores = nodes.get_mut(NODES[node]).map(|node| &mut node.preferences);
            let score = scores.expect("a node").entry("Postgresql".to_owned()).or_default();
            *score = match *score {
                0 => 1,
                1 => -1,
                _ => 0,
            };
        }
    }

    pub(super) fn runs(&self, node: usize) -> bool {
        self.machines[node].on && !self.machines[node].frozen
    }

    pub(super) fn talk(&self, one: usize, other: usize) -> bool {
        self.runs(one) && self.runs(other) && !self.is_apart(one, other)
    }

    fn is_apart(&self, one: usize, other: usize) -> bool {
        one != other && (self.cut == Some(one) || self.cut == Some(other))
    }

    /// Whether Corosync says on `node` that its partition has quorum.
    pub(super) fn has_quorum(&self, node: usize) -> bool {
        self.machines[node].members.iter().filter(|member| **member).count() >= 2
    }

    /// Whether the members that `node` knows are all there.
    pub(super) fn is_settled(&self, node: usize) -> bool {
        (0..3).all(|other| !self.machines[node].members[other] || self.is_joined(node, other))
    }

    pub(super) fn is_joined(&self, one: usize, other: usize) -> bool {
        self.talk(one, other) && self.are_members(one, other)
    }

    /// Whether both nodes count each other as members.
    fn are_members(&self, one: usize, other: usize) -> bool {
        self.machines[one].members[other] && self.machines[other].members[one]
    }

    /// Writes to the CIB. Returns false if the write cannot be finished now.
    pub(super) fn write(&mut self, node: usize, change: &Message) -> bool {
        if self.is_settled(node) {
            self.speaker = None;
        } else if *self.speaker.get_or_insert(node) != node {
            return false;
        }
        while self.deliver(node) {}
        for other in (0..3).filter(|other| *other != node) {
            if self.are_members(node, other) {
                self.machines[other].inbox.push_back((node, change.clone()));
            } else if self.machines[other].listens && self.talk(node, other) {
                self.machines[other].apply(change);
            }
        }
        self.machines[node].apply(change);
        true
    }

    /// Sets an attribute. If it is transient, the attribute daemon writes it later. Returns false if that cannot be
    /// finished now.
    pub(super) fn set(&mut self, node: usize, change: &Change) -> bool {
        if change.permanent {
            return self.write(node, &Message::Attribute(change.clone()));
        }
        self.machines[node].outbox.push_back(change.clone());
        true
    }

    /// A node that is alone begins to receive the changes of the others.
    pub(super) fn listen(&mut self, node: usize) {
        self.machines[node].listens = self.runs(node) && !self.has_quorum(node);
    }

    /// Pacemaker, an operator or another agent changes the configuration a few times. That needs no quorum.
    pub(super) fn reconfigure(&mut self, node: usize) {
        if self.runs(node) {
            (0..4).for_each(|_| _ = self.write(node, &Message::Other));
        }
    }

    /// Lets the attribute daemon write one value. Returns false if there is none.
    pub(super) fn write_attribute(&mut self, node: usize) -> bool {
        let change = self.machines[node].outbox.front().filter(|_| self.runs(node)).cloned();
        let written = change.is_some_and(|change| self.write(node, &Message::Attribute(change)));
        if written {
            self.machines[node].outbox.pop_front();
        }
        written
    }

    /// Delivers the next change of the CIB to `node`. Returns false if there is none.
    pub(super) fn deliver(&mut self, node: usize) -> bool {
        let next = self.machines[node].inbox.front();
        if !next.is_some_and(|&(from, _)| self.runs(node) && !self.is_apart(from, node)) {
            return false;
        }
        let (_, change) = self.machines[node].inbox.pop_front().expect("there");
        self.machines[node].apply(&change);
        true
    }

    fn deliver_all(&mut self) {
        for node in 0..3 {
            while self.deliver(node) {}
        }
    }

    /// Cuts a node off from the others, unless one is, or ends that. What was sent before arrives.
    pub(super) fn isolate(&mut self, node: Option<usize>) {
        if node.is_some() && self.cut.is_some() {
            return;
        }
        self.cut = None;
        self.deliver_all();
        self.cut = node;
    }

    /// Switches a machine off. What it could not send is lost.
    pub(super) fn kill(&mut self, node: usize) {
        if self.cut == Some(node) {
            self.machines.iter_mut().for_each(|other| other.inbox.retain(|it| it.0 != node));
        }
        let machine = &mut self.machines[node];
        machine.on = false;
        machine.frozen = false;
        machine.listens = false;
        machine.doomed = false;
        machine.members = [false; 3];
        machine.inbox.clear();
        machine.outbox.clear();
        machine.show_members();
    }

    pub(super) fn boot(&mut self, node: usize) {
        if !self.machines[node].on {
            self.machines[node].on = true;
            self.machines[node].members[node] = true;
            self.machines[node].show_members();
        }
    }

    /// The members on the side of `node` know that a lost node does not run any more.
    pub(super) fn confirm_fenced(&mut self, node: usize, lost: usize) {
        for member in (0..3).filter(|other| self.is_joined(node, *other)).collect::<Vec<_>>() {
            let cib = Rc::make_mut(&mut self.machines[member].cib);
            cib.nodes.get_mut(NODES[lost]).expect("known").expected = false;
        }
    }

    /// Corosync notices who is lost, and after that who is new.
    pub(super) fn notice(&mut self) {
        self.deliver_all();
        let before = self.clone();
        self.memberships += 1;
        for node in (0..3).filter(|node| before.runs(*node)) {
            let stay = [0, 1, 2].map(|other| before.is_joined(node, other));
            let members = before.machines[node].members;
            if members == stay {
                continue;
            }
            // All members that stay have what one of them has received.
            let newest = (0..3).filter(|other| stay[*other]);
            let newest = newest.max_by_key(|other| before.machines[*other].version());
            let newest = &before.machines[newest.unwrap_or(node)];
            self.machines[node].cib = newest.cib.clone();
            self.machines[node].changes = newest.changes;
            self.enter(node, stay);
            for lost in (0..3).filter(|other| members[*other] && !stay[*other]) {
                self.machines[lost].doomed |= self.has_quorum(node) && self.machines[lost].on;
            }
        }
        self.speaker = None;
        if (0..3).filter(|node| self.runs(*node)).all(|node| self.is_settled(node)) {
            self.join();
        }
    }

    /// Unites all that can talk, with the highest version of the CIB. A node that must be fenced stays out.
    fn join(&mut self) {
        if !(0..3).any(|node| self.runs(node) && self.has_quorum(node)) {
            self.machines.iter_mut().for_each(|machine| machine.doomed = false);
        }
        let ready = [0, 1, 2]
            .map(|node| self.runs(node) && !self.machines[node].doomed && self.cut != Some(node));
        let joining = || (0..3).filter(|node| ready[*node]);
        let Some(best) = joining().max_by_key(|node| self.machines[*node].version()) else {
            return;
        };
        if joining().all(|node| self.machines[node].members == ready) {
            return;
        }
        let Machine { mut cib, members, changes, last_quorum, .. } = self.machines[best].clone();
        for machine in joining().map(|node| &self.machines[node]) {
            self.went_back |= machine.last_quorum > last_quorum
                && !machine.cib.same_claims(&cib, &names().resource);
            // The controllers remember who must still be fenced.
            for (name, node) in &mut Rc::make_mut(&mut cib).nodes {
                node.expected |= machine.cib.nodes[name].expected;
            }
        }
        for node in joining().filter(|node| !members[*node]) {
            let own = self.machines[node].cib.nodes[NODES[node]].transient.clone();
            Rc::make_mut(&mut cib).nodes.get_mut(NODES[node]).expect("known").transient = own;
        }
        for node in joining() {
            self.machines[node].cib = cib.clone();
            self.machines[node].changes = changes;
            self.enter(node, ready);
        }
    }

    /// Begins a new membership on `node`.
    fn enter(&mut self, node: usize, members: [bool; 3]) {
        let machine = &mut self.machines[node];
        machine.inbox.clear();
        machine.listens = false;
        machine.members = members;
        machine.show_members();
        if self.has_quorum(node) {
            self.machines[node].last_quorum = self.memberships;
        }
    }
}

impl Machine {
    /// When nodes join, Pacemaker keeps the CIB with the highest version.
    fn version(&self) -> (u32, (u32, u32)) {
        (self.cib.admin_epoch, self.changes)
    }

    fn apply(&mut self, message: &Message) {
        match message {
            Message::Attribute(change) => self.set(change),
            Message::Mark(mark) if mark.fits(&self.cib, names()) => {
                Rc::make_mut(&mut self.cib).mark = Some(mark.to_string());
            }
            Message::AdminEpoch(epoch, mark)
                if *epoch > self.cib.admin_epoch
                    && mark.is_none_or(|mark| self.cib.mark == Some(mark.to_string())) =>
            {
                Rc::make_mut(&mut self.cib).admin_epoch = *epoch;
            }
            Message::Mark(_) | Message::AdminEpoch(..) => return,
            Message::Other => {}
        }
        let (epoch, updates) = self.changes;
        let is_status = matches!(message, Message::Attribute(change) if !change.permanent);
        self.changes = if is_status { (epoch, updates + 1) } else { (epoch + 1, 0) };
        Rc::make_mut(&mut self.cib).epoch = self.changes.0;
    }

    fn set(&mut self, Change { node, permanent, name, value }: &Change) {
        let known = Rc::make_mut(&mut self.cib).nodes.get_mut(NODES[*node]).expect("known");
        let attributes = if *permanent { &mut known.permanent } else { &mut known.transient };
        match value {
            // The transient attributes of a lost node are lost with it.
            Some(_) if !permanent && !self.members[*node] => {}
            Some(value) => drop(attributes.insert(name.clone(), value.clone())),
            None => drop(attributes.remove(name)),
        }
    }

    fn show_members(&mut self) {
        let cib = Rc::make_mut(&mut self.cib);
        for (name, member) in NODES.iter().zip(self.members) {
            let node = cib.nodes.get_mut(*name).expect("known");
            node.online = member;
            node.expected |= member;
            if !member {
                node.transient.clear();
            }
        }
    }
}

pub(super) fn names() -> &'static Names {
    static NAMES: LazyLock<Names> = LazyLock::new(|| Names::of("Postgresql"));
    &NAMES
}
