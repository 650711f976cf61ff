//! Which commits clients know of, and that no promotion loses one.

use crate::{
    postgres::quorum::SyncName,
    simulation::{
        network::NODES,
        operator::{ON_ANOTHER_NODE, WITHOUT_STANDBY},
        server::Role,
        world::World,
    },
};

impl World {
    /// How many acknowledged commits are not in the WAL of `node`.
    pub(super) fn lacks(&self, node: usize) -> usize {
        let records = &self.servers[node].wal.records;
        let lacks = |(position, record): &&(usize, u32)| records.get(*position) != Some(record);
        self.acknowledged.iter().filter(lacks).count()
    }

    /// A server leaves recovery.
    pub(super) fn promote(&mut self, node: usize) {
        let lost = self.lacks(node);
        if lost > 0 {
            let own = &self.servers[node].wal.records;
            let uncovered = self.watch.uncovered.iter().rfind(|(record, ..)| !own.contains(record));
            let cause = uncovered.map_or("as usual", |(.., cause)| cause);
            self.fail(format!(
                "{} is promoted, but lacks {lost} commits that were acknowledged {cause}",
                NODES[node]
            ));
        }
        self.begin_timeline(node);
        let timeline = self.servers[node].wal.timeline();
        if self.begun.contains(&timeline) {
            self.fail(format!("{} begins a second timeline {timeline}", NODES[node]));
        }
        self.begun.push(timeline);
        self.primary = Some(node);
    }

    pub(super) fn begin_timeline(&mut self, node: usize) {
        self.disconnect_standbys(node);
        self.servers[node].wal.branch();
        self.write_record(node);
        let server = &mut self.servers[node];
        server.acknowledged = server.wal.end();
        server.role = Role::Primary;
        server.upstream = None;
        server.has_standby_signal = false;
    }

    /// Acknowledges every commit that a primary's settings allow.
    pub(super) fn acknowledge(&mut self) {
        for (node, name) in NODES.iter().enumerate() {
            let server = &self.servers[node];
            let waits = server.has_clients && server.acknowledged < server.wal.end();
            if server.role != Role::Primary || !waits || !self.network.runs(node) {
                continue;
            }
            let rows = self.rows(node);
            let flushed = |name: &String| {
                let row = rows.iter().find(|row| row.name == *name);
                row.map_or(0, |row| usize::try_from(row.flushed.0).expect("small"))
            };
            let allowed = |name: &SyncName| name.confirms(server.wal.end(), flushed);
            let until =
                server.waits_for.iter().chain([server.setting()]).map(allowed).max().unwrap_or(0);
            if until <= server.acknowledged {
                continue;
            }
            let new = (server.acknowledged..until).map(|at| (at, server.wal.records[at]));
            let cause = match (server.is_promoted_by_hand, server.is_overridden) {
                (true, _) => Some(ON_ANOTHER_NODE),
                (false, is_overridden) => is_overridden.then_some(WITHOUT_STANDBY),
            };
            if let Some(cause) = cause {
                self.watch.uncovered.extend(new.clone().map(|(_, record)| (record, node, cause)));
            }
            self.acknowledged.extend(new);
            self.servers[node].acknowledged = until;
            self.note(|| format!("{name} has acknowledged everything up to {until}"));
            if self.primary != Some(node) && cause.is_none() {
                self.fail(format!("{name} acknowledges, but is not the primary"));
            }
        }
    }
}
