//! An operator who stops, starts, promotes and reconfigures servers by hand, and who chooses a branch when the agent
//! asks.

use crate::{
    cib::{archive::Version, claim::DataStatus},
    postgres::quorum::SyncName,
    simulation::{
        network::{Change, Message, NODES, names},
        pacemaker::Operation,
        server::Role,
        world::{Event, World},
    },
};

/// What happens while nobody watches.
const WORK: &[(&str, Event)] = &[
    ("is stopped by hand", World::stop_by_hand),
    ("is stopped by hand", World::stop_by_hand),
    ("is started by hand", World::start_by_hand),
    ("is promoted by hand", World::promote_by_hand),
    ("waits for nobody by hand", World::override_setting),
    ("has the agent's setting again", |world, node| world.servers[node].is_overridden = false),
    ("follows another node by hand", World::repoint_by_hand),
    ("a client commits", World::commit),
    ("a client commits", World::commit),
    ("receives WAL", World::receive),
    ("Postgres is killed", World::stop_server),
];

/// Why no claim covers a commit.
pub(super) const ON_ANOTHER_NODE: &str = "on a node that was promoted by hand";
pub(super) const WITHOUT_STANDBY: &str = "without the standby, by a setting by hand";

impl World {
    /// Begins in a cluster that works. The machine of `node` may be lost meanwhile.
    pub(super) fn work_in_maintenance(&mut self, node: usize) {
        self.recover();
        (0..3).for_each(|_| self.turn());
        let is_in_place =
            |node: usize| self.primary == Some(node) || self.servers[node].confirmed.is_some();
        let cib = self.read_cib(0, 0);
        let is_given_up = |name| cib.data_status(name, names()) == Some(DataStatus::Disconnected);
        // No comparison waits for a node that was given up before.
        if !(0..3).all(is_in_place) || NODES.into_iter().any(is_given_up) {
            return;
        }
        self.maintain(|world| {
            for _ in 0..world.random.next() % 16 {
                let ((name, work), node) = (world.random.pick(WORK), world.random.pick(&[0, 1, 2]));
                world.happen(name, work, node);
            }
        });
        if self.one_in(4) {
            self.kill_machine(node);
            self.network.notice();
            if self.primary == Some(node) && self.one_in(2) {
                // Pacemaker promotes a standby before its first monitor.
                return;
            }
        }
        // Pacemaker plans nothing until each node's first monitor has ended.
        for next in 0..3 {
            self.begin((node + next) % 3, Operation::Monitor);
            self.hurry((node + next) % 3);
        }
        self.flow();
    }

    /// Lets `work` happen in maintenance mode.
    pub(super) fn maintain(&mut self, work: impl FnOnce(&mut Self)) {
        self.note(|| "maintenance begins".to_owned());
        self.network.write(0, &Message::Other);
        self.flow();
        self.watch.maintenance =
            [0, 1, 2].map(|node| Some(Version::of(&self.network.machines[node].cib)));
        work(self);
        self.network.write(0, &Message::Other);
        self.flow();
        self.note(|| "maintenance ends".to_owned());
    }

    fn stop_by_hand(&mut self, node: usize) {
        if self.servers[node].role == Role::Primary {
            self.write_record(node);
            (0..3).for_each(|standby| self.stream(standby, usize::MAX));
        }
        self.stop_server(node);
    }

    fn start_by_hand(&mut self, node: usize) {
        let server = &mut self.servers[node];
        if server.role == Role::Stopped {
            (server.run, server.has_our_options) = (server.run + 1, false);
            server.role = if server.has_standby_signal { Role::Standby } else { Role::Primary };
            (server.has_clients, server.acknowledged) =
                (!server.has_standby_signal, server.wal.end());
        }
    }

    pub(super) fn promote_by_hand(&mut self, node: usize) {
        if self.servers[node].role == Role::Standby {
            self.begin_timeline(node);
            let server = &mut self.servers[node];
            (server.has_clients, server.is_promoted_by_hand) = (true, true);
            server.waits_for = vec![SyncName::None];
        }
    }

    fn override_setting(&mut self, node: usize) {
        self.servers[node].is_overridden |= self.servers[node].role == Role::Primary;
    }

    fn repoint_by_hand(&mut self, node: usize) {
        let upstream = self.random.pick(&[(node + 1) % 3, (node + 2) % 3]);
        if self.servers[node].role == Role::Standby {
            self.servers[node].follow(Some(upstream));
        }
    }

    /// Chooses a node, but only if the agent has said that it needs a choice.
    pub(super) fn choose_if_asked(&mut self) {
        let is_barred = std::mem::take(&mut self.watch.is_barred).contains(&true);
        let is_undecided = std::mem::take(&mut self.watch.has_diverged);
        let cib = self.read_cib(0, 0);
        if !(is_barred || is_undecided) || cib.nodes.values().any(|it| it.is_chosen(names())) {
            return;
        }
        let running = self.primary.filter(|node| self.servers[*node].role == Role::Primary);
        let node = running.unwrap_or_else(|| self.random.pick(&[0, 1, 2]));
        self.note(|| format!("the operator chooses {}", NODES[node]));
        self.watch.has_chosen = true;
        let (name, value) = (names().chosen.clone(), Some("true".to_owned()));
        self.network.set(node, &Change { node, permanent: false, name, value });
    }

    /// The operator has chosen `node`, and so gives up the commits that it lacks.
    pub(super) fn give_up_others(&mut self, node: usize) {
        let records = &self.servers[node].wal.records;
        for commits in [&mut self.acknowledged, &mut self.watch.stranded] {
            commits.retain(|(position, record)| records.get(*position) == Some(record));
        }
    }
}
