//! A cluster of three nodes, what can happen to it, and what must be true after each event.

use crate::{
    cib::mark::Mark,
    parameters::ReplicationMode,
    simulation::{
        network::{Change, NODES, Network, names},
        pacemaker::{Action, Operation},
        random::Random,
        server::{Role, Server},
        watch::Watch,
    },
};

/// How many tasks an action has time for.
const PATIENCE: usize = 60;

/// After the last fault, clients can commit within so many monitors of each node.
pub(super) const TURNS: usize = 30;

/// The parameters of the resource.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) mode: ReplicationMode,
    pub(super) quorum_standbys: usize,
    pub(super) strict: bool,
}

impl Rules {
    pub(super) fn any(random: &mut Random) -> Self {
        Self {
            mode: random.pick(&[ReplicationMode::Sync, ReplicationMode::Quorum]),
            quorum_standbys: random.pick(&[1, 2]),
            strict: random.pick(&[false, true]),
        }
    }
}

/// A guard that is taken away, to see whether the simulation notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    /// A standby loses its claim before the primary stops waiting for it.
    Revocation,
    /// The majority has the same claims before the primary stops waiting for a standby.
    Confirmation,
    /// The majority knows the end of the old claims before a promotion begins.
    LastLook,
    /// `admin_epoch` rises, so that the CIB of a node that was away does not win.
    Precedence,
    /// Both of these: the rule of agents of format 2.
    Durability,
    /// `admin_epoch` rises only in CIBs that have the agreed claims.
    Condition,
    /// The claims count only for as long as the agent watches.
    Watch,
}

/// Something that happens on a node. It does nothing if it is impossible now.
pub(super) type Event = fn(&mut World, usize);

#[derive(Debug, Clone)]
pub(super) struct World {
    pub(super) random: Random,
    pub(super) rules: Rules,
    pub(super) missing: Option<Missing>,
    pub(super) network: Network,
    pub(super) servers: Vec<Server>,
    pub(super) actions: Vec<Option<Action>>,
    /// The roles that Pacemaker knows, and whether it must recover the node.
    pub(super) known: Vec<(Role, bool)>,
    /// Where the move constraint asks for the promoted role.
    pub(super) target: Option<usize>,
    /// The last CIB of each node whose claims all nodes had.
    pub(super) agreed: [Option<Mark>; 3],
    /// The node that was promoted last.
    pub(super) primary: Option<usize>,
    /// The newest timeline that was published.
    pub(super) published: u32,
    /// Position and record of each commit that a client knows of.
    pub(super) acknowledged: Vec<(usize, u32)>,
    pub(super) records: u32,
    /// The number of each timeline that a promotion has begun.
    pub(super) begun: Vec<u32>,
    pub(super) watch: Watch,
    /// Whether somebody works by hand, and chooses a branch.
    pub(super) has_operator: bool,
    /// What went wrong first.
    pub(super) violation: Option<String>,
    /// What happened, if somebody wants to read it.
    pub(super) log: Option<Vec<String>>,
}

impl World {
    /// A cluster that works.
    pub(super) fn new(rules: Rules) -> Self {
        let mut world = Self {
            random: Random::of(0),
            rules,
            missing: None,
            network: Network::new(),
            servers: vec![Server::new(); 3],
            actions: vec![None; 3],
            known: vec![(Role::Stopped, false); 3],
            target: None,
            agreed: [None; 3],
            primary: None,
            published: 0,
            acknowledged: Vec::new(),
            records: 0,
            begun: Vec::new(),
            watch: Watch::default(),
            has_operator: false,
            violation: None,
            log: None,
        };
        let (name, value) = (names().data_status.clone(), Some("LATEST".to_owned()));
        world.network.set(0, &Change { node: 0, permanent: true, name, value });
        world.recover();
        (0..TURNS).for_each(|_| world.turn());
        assert_eq!(world.violation, None, "{rules:?}");
        world
    }

    pub(super) fn note(&mut self, what: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            log.push(what());
        }
    }

    pub(super) fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Whether the agent lacks `guard`, which is a part of [`Missing::Durability`].
    pub(super) fn is_missing(&self, guard: Missing) -> bool {
        [Some(guard), Some(Missing::Durability)].contains(&self.missing)
    }

    /// True once in `times`, on average.
    pub(super) fn one_in(&mut self, times: u64) -> bool {
        self.random.next().is_multiple_of(times)
    }

    /// Lets something happen, and checks what must be true afterwards.
    pub(super) fn happen(&mut self, name: &str, event: Event, node: usize) {
        let state = |world: &Self| {
            let World { network, servers, known, target, .. } = world;
            format!("{network:?} {servers:?} {known:?} {target:?}")
        };
        let before = self.log.is_some().then(|| state(self));
        event(self, node);
        if before.is_some_and(|before| before != state(self)) {
            self.note(|| format!("{}: {name}", NODES[node]));
        }
        self.acknowledge();
    }

    /// Writes a record that is no commit.
    pub(super) fn write_record(&mut self, node: usize) {
        self.append(node);
        self.watch.other_records.push(self.records);
    }

    fn append(&mut self, node: usize) {
        self.records += 1;
        self.servers[node].wal.records.push(self.records);
    }

    pub(super) fn commit(&mut self, node: usize) {
        if self.network.runs(node) && self.servers[node].has_clients {
            self.append(node);
        }
    }

    pub(super) fn configure(&mut self, _: usize) {
        self.rules = Rules::any(&mut self.random);
    }

    pub(super) fn receive(&mut self, node: usize) {
        let limit = if self.one_in(2) { 1 } else { usize::MAX };
        self.stream(node, limit);
    }

    /// The node's agent does all that it can do now.
    pub(super) fn hurry(&mut self, node: usize) {
        for _ in 0..PATIENCE {
            let acted = self.act(node);
            if !self.network.write_attribute(node) && !acted {
                break;
            }
        }
    }

    pub(super) fn kill_machine(&mut self, node: usize) {
        self.network.kill(node);
        self.stop_server(node);
        self.actions[node] = None;
        self.known[node] = (Role::Stopped, false);
    }

    /// A machine that is off boots and changes its CIB. Then it joins, but the primary dies first. By chance these events
    /// seldom come in this order.
    pub(super) fn come_back(&mut self, node: usize) {
        let Some(primary) = self.primary.filter(|_| !self.network.machines[node].on) else {
            return;
        };
        self.network.boot(node);
        (0..3).for_each(|_| self.network.reconfigure(node));
        if self.one_in(2) {
            // Its join takes so long that the primary finishes an action.
            self.network.listen(node);
            self.hurry(primary);
            self.publish(primary);
            self.commit(primary);
            self.flow();
        }
        if self.one_in(2) {
            self.kill_machine(primary);
        } else {
            self.stop_server(primary);
        }
        self.network.isolate(None);
        (0..2).for_each(|_| self.network.notice());
    }

    /// A standby is lost, and comes back in the middle of the monitor that deals with that.
    pub(super) fn come_back_soon(&mut self, node: usize) {
        let Some(primary) = self.primary.filter(|primary| *primary != node) else { return };
        self.kill_machine(node);
        self.disconnect(node);
        self.servers[node].is_refused = false;
        self.network.notice();
        self.begin(primary, Operation::Monitor);
        for _ in 0..self.random.next() % 12 {
            self.act(primary);
        }
        self.come_back(node);
    }

    /// Ends a server. Its standbys lose their connection.
    pub(super) fn stop_server(&mut self, node: usize) {
        self.servers[node].stop();
        self.disconnect_standbys(node);
    }

    pub(super) fn disconnect_standbys(&mut self, node: usize) {
        for standby in self.servers.iter_mut().filter(|server| server.upstream == Some(node)) {
            standby.confirmed = None;
        }
    }

    /// Ends replication connections that cannot work now. Postgres notices that after a while.
    pub(super) fn disconnect(&mut self, node: usize) {
        self.servers[node].is_refused = true;
        for node in 0..3 {
            let server = &self.servers[node];
            let talk = server.upstream.is_some_and(|upstream| self.network.talk(node, upstream));
            if !talk || server.is_refused {
                self.servers[node].confirmed = None;
            }
        }
    }

    /// A standby that has lost its primary connects to the candidate.
    pub(super) fn fall_back(&mut self, node: usize) {
        let server = &self.servers[node];
        let accepts = |upstream: usize| {
            self.network.talk(node, upstream) && self.servers[upstream].role != Role::Stopped
        };
        if server.role == Role::Standby
            && server.upstream.is_some_and(|upstream| !accepts(upstream))
            && server.candidate.is_some_and(accepts)
        {
            let candidate = server.candidate;
            self.servers[node].follow(candidate);
        }
    }

    /// A standby receives up to `limit` records from its upstream, if that is possible.
    pub(super) fn stream(&mut self, node: usize, limit: usize) {
        let server = &self.servers[node];
        let Some(upstream) = server.upstream.filter(|upstream| *upstream != node) else { return };
        let ready = self.network.talk(node, upstream)
            && server.role == Role::Standby
            && self.servers[upstream].role != Role::Stopped
            && !server.is_refused;
        if !ready {
            return;
        }
        let [source, standby] = self.servers.get_disjoint_mut([upstream, node]).expect("two nodes");
        if !standby.wal.can_follow(&source.wal) {
            standby.confirmed = None;
        } else if !source.wal.records.starts_with(&standby.wal.records) {
            standby.confirmed = None;
            // Two promotions by hand can take the same number.
            if !self.has_operator {
                self.fail(format!(
                    "{} follows {}, but has other WAL",
                    NODES[node], NODES[upstream]
                ));
            }
        } else if standby.wal.copy(&source.wal, limit) || standby.confirmed.is_some() {
            standby.confirmed = Some(standby.wal.end());
        }
    }

    /// Ends all faults. Clients must be able to commit after a while.
    pub(super) fn recover(&mut self) {
        self.network.isolate(None);
        // The constraint expires by itself.
        self.target = None;
        for node in 0..3 {
            self.network.machines[node].frozen = false;
            self.servers[node].is_refused = false;
        }
        for _ in 0..TURNS * (1 + usize::from(self.has_operator)) {
            if self.has_operator {
                self.choose_if_asked();
            }
            self.turn();
            let known = self.acknowledged.len();
            if let Some(primary) = self.primary {
                self.commit(primary);
                self.flow();
            }
            if self.acknowledged.len() > known || self.violation.is_some() {
                return;
            }
        }
        self.fail("clients cannot commit after the last fault".to_owned());
    }

    /// Every node has one monitor or another action, and time to finish it.
    pub(super) fn turn(&mut self) {
        (0..3).for_each(|node| self.network.boot(node));
        // The first time for those that are lost, the second time for those that are new.
        self.network.notice();
        self.network.notice();
        self.schedule(0);
        (0..3).for_each(|node| self.begin(node, Operation::Monitor));
        for _ in 0..PATIENCE {
            for node in 0..3 {
                self.act(node);
            }
            self.flow();
            if self.actions.iter().all(Option::is_none) {
                break;
            }
        }
        for node in 0..3 {
            self.kill_agent(node);
            self.publish(node);
        }
    }

    /// Everything that is on its way arrives.
    pub(super) fn flow(&mut self) {
        for node in 0..3 {
            while self.network.write_attribute(node) {}
        }
        for node in 0..3 {
            while self.network.deliver(node) {}
            self.stream(node, usize::MAX);
        }
        self.acknowledge();
    }
}
