//! A primary with its standbys, to which anything can happen. After each event it checks that whoever may be elected has
//! every acknowledged commit.

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;

use crate::{
    cib::{
        Cib, Names,
        tests::{cib, node},
    },
    parameters::ReplicationMode,
    postgres::row::Row,
    replication::{
        quorum_plan::*,
        sync_plan::{plan, tests::row},
    },
};

pub(super) const STANDBYS: [&str; 4] = ["pg02", "pg03", "pg04", "pg05"];

#[derive(Debug, Clone, Copy)]
pub(super) struct Standby {
    pub(super) streams: bool,
    /// All WAL up to here is on its disk.
    pub(super) flushed: u64,
}

/// A primary, its standbys, the CIB, and the newest commit that was acknowledged.
#[derive(Debug)]
pub(super) struct World {
    pub(super) cib: Cib,
    pub(super) mode: ReplicationMode,
    pub(super) quorum_standbys: usize,
    pub(super) strict: bool,
    pub(super) standbys: BTreeMap<&'static str, Standby>,
    pub(super) waits_for: SyncName,
    /// Old settings that some process of the server may still use.
    pub(super) in_force: Vec<SyncName>,
    pub(super) written: u64,
    pub(super) acknowledged: u64,
}

impl World {
    /// A primary right after its promotion: no other node may be promoted.
    pub(super) fn new(mode: ReplicationMode) -> Self {
        let mut nodes = vec![node("pg01", &[], None)];
        nodes.extend(STANDBYS.map(|name| node(name, &[], None)));
        Self {
            cib: cib(nodes),
            mode,
            quorum_standbys: 1,
            strict: false,
            standbys: STANDBYS.map(|name| (name, Standby { streams: false, flushed: 0 })).into(),
            waits_for: SyncName::None,
            in_force: vec![SyncName::None],
            written: 0,
            acknowledged: 0,
        }
    }

    pub(super) fn plan(&self) -> Vec<Step> {
        self.seen(plan)
    }

    /// Calls `decide` with the view of the primary.
    pub(super) fn seen<T>(&self, decide: impl FnOnce(View<'_>) -> T) -> T {
        let names = Names::of("Postgresql");
        let streaming = self.standbys.iter().filter(|(_, standby)| standby.streams);
        let rows = streaming.map(|(name, standby)| row(name, true, standby.flushed));
        let rows: Vec<_> = rows.map(|row| Row { connected: Duration::MAX, ..row }).collect();
        decide(View {
            own: "pg01",
            cib: &self.cib,
            names: &names,
            mode: self.mode,
            quorum_standbys: self.quorum_standbys,
            strict: self.strict,
            timeline: Some(3),
            waits_for: Some(&self.waits_for),
            rows: &rows,
        })
    }

    /// Acknowledges every commit that any active setting allows.
    fn acknowledge(&mut self) {
        let flushed = |name: &String| {
            let standby = self.standbys[name.as_str()];
            if standby.streams { standby.flushed } else { 0 }
        };
        let newest = self.in_force.iter().map(|name| name.confirms(self.written, flushed));
        self.acknowledged = self.acknowledged.max(newest.max().unwrap_or(0));
    }

    /// Carries out one step. Returns false if it fails, which ends the plan.
    pub(super) fn carry_out(&mut self, step: &Step) -> bool {
        let names = Names::of("Postgresql");
        let flushed = |name: &String| self.standbys[name.as_str()];
        let caught_up = |standby: Standby| standby.streams && standby.flushed >= self.written;
        match step {
            Step::Score { node, score } => {
                let node = self.cib.nodes.get_mut(node).expect("known");
                node.transient.insert(names.score, score.to_string());
            }
            Step::Status { node, status } => {
                let node = self.cib.nodes.get_mut(node).expect("known");
                node.transient.insert(names.status, status.name().to_owned());
            }
            Step::DataStatus(values) => {
                for (node, status) in values {
                    let node = self.cib.nodes.get_mut(node).expect("known");
                    node.permanent.insert(names.data_status.clone(), status.name().to_owned());
                }
            }
            Step::Claim(claim) => {
                let own = self.cib.nodes.get_mut("pg01").expect("known");
                match claim {
                    Some(claim) => own.permanent.insert(names.quorum, claim.to_string()),
                    None => own.permanent.remove(&names.quorum),
                };
            }
            Step::WaitFor(name) => {
                self.waits_for = name.clone();
                self.in_force.push(name.clone());
            }
            Step::AwaitSync(node) => {
                self.in_force = vec![self.waits_for.clone()];
                return caught_up(flushed(node));
            }
            Step::AwaitQuorum(quorum) => {
                self.in_force = vec![self.waits_for.clone()];
                let enough = quorum.members().iter().filter(|name| caught_up(flushed(name)));
                return enough.count() >= quorum.needed();
            }
            Step::ConfirmUnpromotable(nodes) => {
                let score = |name: &String| self.cib.nodes[name].score(&names);
                assert!(!nodes.iter().any(|name| score(name).is_some_and(Score::allows_promotion)));
            }
        }
        true
    }

    /// Fails if a node that may be promoted could lack an acknowledged commit.
    pub(super) fn check(&self) -> Result<(), TestCaseError> {
        let names = Names::of("Postgresql");
        let flushed = |name: &str| self.standbys[name].flushed;
        if let Some(claim) = self.cib.nodes["pg01"].quorum_claim(&names) {
            // The worst election: only the members that lack most answer.
            let mut all: Vec<_> = claim.quorum.members().iter().map(|m| flushed(m)).collect();
            all.sort_unstable();
            let elected = all[claim.quorum.to_be_seen() - 1];
            prop_assert!(elected >= self.acknowledged, "{claim}: {self:?}");
        }
        for node in self.cib.nodes.values().filter(|node| node.name != "pg01") {
            if node.data_status(&names) == Some(DataStatus::Sync) {
                prop_assert!(flushed(&node.name) >= self.acknowledged, "{}: {self:?}", node.name);
            }
        }
        Ok(())
    }
}

#[derive(Debug, Clone)]
pub(super) enum Event {
    Write(u64),
    /// A standby flushes everything, or half of what it lacks.
    Flush(usize, bool),
    Connect(usize, bool),
    Member(usize, bool),
    Leaves(usize, bool),
    Needs(usize),
    Strict(bool),
    Mode(ReplicationMode),
    /// A monitor that is killed after some steps, while other things happen between them.
    Monitor(usize, Vec<Event>),
}

pub(super) fn small_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => (1u64..4).prop_map(Event::Write),
        4 => (0usize..4, any::<bool>()).prop_map(|(who, all)| Event::Flush(who, all)),
        2 => (0usize..4, prop::bool::weighted(0.6)).prop_map(|(who, up)| Event::Connect(who, up)),
    ]
}

pub(super) fn any_event() -> impl Strategy<Value = Event> {
    let modes = [ReplicationMode::Quorum, ReplicationMode::Sync, ReplicationMode::Async];
    prop_oneof![
        6 => small_event(),
        1 => (0usize..4, any::<bool>()).prop_map(|(who, online)| Event::Member(who, online)),
        1 => (0usize..4, any::<bool>()).prop_map(|(who, leaves)| Event::Leaves(who, leaves)),
        1 => (1usize..4).prop_map(Event::Needs),
        1 => any::<bool>().prop_map(Event::Strict),
        1 => prop::sample::select(modes.to_vec()).prop_map(Event::Mode),
        6 => (prop_oneof![1 => 0usize..8, 1 => Just(99)], prop::collection::vec(small_event(), 8))
            .prop_map(|(killed_after, between)| Event::Monitor(killed_after, between)),
    ]
}

pub(super) fn happen(world: &mut World, event: &Event) -> Result<(), TestCaseError> {
    let names = Names::of("Postgresql");
    match event {
        Event::Write(records) => world.written += records,
        Event::Flush(who, all) => {
            let written = world.written;
            let standby = world.standbys.get_mut(STANDBYS[*who]).expect("known");
            if standby.streams {
                let lacks = written - standby.flushed;
                standby.flushed += if *all { lacks } else { lacks / 2 };
            }
        }
        Event::Connect(who, up) => {
            world.standbys.get_mut(STANDBYS[*who]).expect("known").streams = *up;
        }
        Event::Member(who, online) => {
            world.cib.nodes.get_mut(STANDBYS[*who]).expect("known").online = *online;
        }
        Event::Leaves(who, leaves) => {
            let word = if *leaves { Status::Stopped } else { Status::Alone };
            let node = world.cib.nodes.get_mut(STANDBYS[*who]).expect("known");
            node.transient.insert(names.status, word.name().to_owned());
        }
        Event::Needs(number) => world.quorum_standbys = *number,
        Event::Strict(strict) => world.strict = *strict,
        Event::Mode(mode) => world.mode = *mode,
        Event::Monitor(killed_after, between) => {
            let mut others = between.iter().cycle();
            for step in world.plan().iter().take(*killed_after) {
                let carried_out = world.carry_out(step);
                world.check()?;
                for event in others.by_ref().take(2) {
                    happen(world, event)?;
                }
                if !carried_out {
                    break;
                }
            }
        }
    }
    world.acknowledge();
    world.check()
}
