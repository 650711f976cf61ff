//! A node that may be elected has every acknowledged commit, whatever happens and wherever a plan is
//! interrupted.

mod world;

use proptest::prelude::*;
use world::{Event, STANDBYS, World, any_event, happen};

use crate::{
    cib::Names,
    parameters::ReplicationMode,
    promotion::quorum_election::tests::quorum,
    replication::{departure::is_recorded, quorum_plan::*},
};

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn whoever_may_be_elected_holds_every_acknowledged_commit(
        events in prop::collection::vec(any_event(), 1..60),
    ) {
        let mut world = World::new(ReplicationMode::Quorum);
        for event in &events {
            happen(&mut world, event)?;
        }
    }

    #[test]
    fn plans_carried_out_leave_nothing_to_do(events in prop::collection::vec(any_event(), 1..40)) {
        let mut world = World::new(ReplicationMode::Quorum);
        for event in &events {
            happen(&mut world, event)?;
        }
        for standby in world.standbys.values_mut().filter(|standby| standby.streams) {
            standby.flushed = world.written;
        }
        for step in world.plan() {
            prop_assert!(world.carry_out(&step), "{step:?}");
        }
        prop_assert_eq!(world.plan(), []);
    }
}

/// Lets the standby with this `index` leave. It must see that as recorded after the last step of the plan, and not before.
fn leave(mut world: World, index: usize) {
    let is_seen = |world: &World| {
        world.seen(|view| is_recorded(View { rows: &[], timeline: None, ..view }, STANDBYS[index]))
    };
    happen(&mut world, &Event::Leaves(index, true)).expect("nothing is lost");
    for step in world.plan() {
        assert!(!is_seen(&world), "before {step:?}: {world:?}");
        assert!(world.carry_out(&step));
    }
    assert!(is_seen(&world), "{index}: {world:?}");
}

#[test]
fn a_standby_that_leaves_sees_that_as_recorded_exactly_when_the_plan_has_ended() {
    let modes = [ReplicationMode::Sync, ReplicationMode::Quorum, ReplicationMode::Async];
    for (mode, strict) in modes.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        for (standbys, needed) in [(1, 1), (2, 1), (2, 2), (3, 1), (3, 2), (4, 3)] {
            let settled = |events: &[Event]| {
                let mut world = World { quorum_standbys: needed, strict, ..World::new(mode) };
                world.standbys.values_mut().take(standbys).for_each(|it| it.streams = true);
                assert!(world.plan().iter().all(|step| world.carry_out(step)));
                for event in events {
                    happen(&mut world, event).expect("nothing is lost");
                }
                world
            };
            let (monitor, last) = (Event::Monitor(99, Vec::new()), standbys - 1);
            for index in 0..standbys {
                leave(settled(&[]), index);
                leave(settled(&[Event::Leaves(last, true)]), index);
                leave(settled(&[Event::Connect(last, false), monitor.clone()]), index);
            }
        }
    }
}

fn any_of(needed: usize, members: &[&str]) -> SyncName {
    SyncName::Quorum(quorum(needed, members))
}

fn claim(needed: usize, members: &[&str]) -> Step {
    Step::Claim(Some(QuorumClaim { quorum: quorum(needed, members), timeline: 3 }))
}

fn score(node: &str, score: Score) -> Step {
    Step::Score { node: node.to_owned(), score }
}

/// pg02 and pg03 stream, are named and may be elected. The other two were never there.
fn healthy() -> World {
    let mut world = World::new(ReplicationMode::Quorum);
    for name in ["pg02", "pg03"] {
        world.standbys.get_mut(name).expect("known").streams = true;
    }
    for name in ["pg04", "pg05"] {
        world.cib.nodes.remove(name);
    }
    for step in world.plan() {
        assert!(world.carry_out(&step));
    }
    world
}

#[test]
fn a_healthy_quorum_needs_nothing() {
    let world = healthy();
    assert_eq!(world.plan(), []);
    assert_eq!(world.waits_for, any_of(1, &["pg02", "pg03"]));
    let names = Names::of("Postgresql");
    assert_eq!(world.cib.nodes["pg02"].score(&names), Some(Score::SYNC));
    assert_eq!(world.cib.nodes["pg02"].status(&names), Some(Status::Quorum));
}

#[test]
fn the_claim_shrinks_only_after_those_left_have_caught_up() {
    let mut world = healthy();
    world.standbys.get_mut("pg02").expect("known").streams = false;
    assert_eq!(
        world.plan(),
        [
            score("pg02", Score::NEVER),
            Step::DataStatus(vec![("pg02".into(), DataStatus::Disconnected)]),
            Step::ConfirmUnpromotable(vec!["pg02".into()]),
            Step::WaitFor(any_of(1, &["pg03"])),
            Step::AwaitQuorum(quorum(1, &["pg03"])),
            claim(1, &["pg03"]),
        ]
    );
}

#[test]
fn a_claim_that_shrinks_too_early_is_seen_by_the_check() {
    for skipped in [
        |step: &Step| matches!(step, Step::AwaitQuorum(_)),
        |step: &Step| matches!(step, Step::AwaitQuorum(_) | Step::WaitFor(_)),
    ] {
        let mut world = healthy();
        happen(&mut world, &Event::Write(4)).expect("sound");
        happen(&mut world, &Event::Flush(0, true)).expect("sound");
        assert_eq!(world.acknowledged, 4, "pg02 has it, and pg03 has not");
        happen(&mut world, &Event::Connect(0, false)).expect("sound");
        for step in world.plan().iter().filter(|step| !skipped(step)) {
            world.check().expect("the claim has not shrunk yet");
            world.carry_out(step);
        }
        assert!(world.check().is_err(), "pg03 alone would be elected: {world:?}");
    }
}

#[test]
fn the_claim_grows_before_commits_wait_for_a_new_member() {
    let mut world = healthy();
    world.standbys.get_mut("pg02").expect("known").streams = false;
    for step in world.plan() {
        world.carry_out(&step);
    }
    world.standbys.get_mut("pg02").expect("known").streams = true;
    assert_eq!(
        world.plan()[..2],
        [claim(1, &["pg02", "pg03"]), Step::DataStatus(vec![("pg02".into(), DataStatus::Quorum)])]
    );
    assert_eq!(
        world.plan()[2..4],
        [Step::WaitFor(any_of(1, &["pg02", "pg03"])), score("pg02", Score::SYNC)]
    );
}

#[test]
fn the_claim_is_gone_before_nobody_is_waited_for() {
    let mut world = healthy();
    for standby in world.standbys.values_mut() {
        standby.streams = false;
    }
    let lost = |name: &str| (name.to_owned(), DataStatus::Disconnected);
    assert_eq!(
        world.plan(),
        [
            score("pg02", Score::NEVER),
            score("pg03", Score::NEVER),
            Step::Claim(None),
            Step::DataStatus(vec![lost("pg02"), lost("pg03")]),
            Step::ConfirmUnpromotable(vec!["pg02".into(), "pg03".into()]),
            Step::WaitFor(SyncName::None),
        ]
    );
}

#[test]
fn a_strict_quorum_keeps_waiting_and_keeps_its_members_electable() {
    let mut world = healthy();
    world.strict = true;
    for standby in world.standbys.values_mut() {
        standby.streams = false;
    }
    assert_eq!(world.plan(), []);
    world.quorum_standbys = 2;
    assert_eq!(world.plan(), [Step::WaitFor(SyncName::Block)]);
}

#[test]
fn one_more_needed_is_promised_last_and_one_less_first() {
    let mut world = healthy();
    world.quorum_standbys = 2;
    let both = ["pg02", "pg03"];
    let raised =
        [Step::WaitFor(any_of(2, &both)), Step::AwaitQuorum(quorum(2, &both)), claim(2, &both)];
    assert_eq!(world.plan(), raised);
    for step in raised {
        assert!(world.carry_out(&step));
    }
    world.quorum_standbys = 1;
    assert_eq!(world.plan(), [claim(1, &both), Step::WaitFor(any_of(1, &both))]);
}

#[test]
fn going_over_from_sync_the_standby_stays_electable_all_the_time() {
    let mut world = healthy();
    world.mode = ReplicationMode::Sync;
    for step in world.plan() {
        assert!(world.carry_out(&step));
    }
    let names = Names::of("Postgresql");
    assert_eq!(world.cib.nodes["pg01"].permanent.get(&names.quorum), None);
    world.mode = ReplicationMode::Quorum;
    let plan = world.plan();
    assert_eq!(plan[0], claim(1, &["pg02", "pg03"]));
    let both = ["pg02", "pg03"].map(|name| (name.to_owned(), DataStatus::Quorum));
    assert_eq!(plan[1], Step::DataStatus(both.into()));
    assert_eq!(plan[2], Step::WaitFor(any_of(1, &["pg02", "pg03"])));
}

#[test]
fn the_claim_of_an_earlier_reign_counts_for_nothing() {
    let mut world = healthy();
    let names = Names::of("Postgresql");
    let own = world.cib.nodes.get_mut("pg01").expect("known");
    own.permanent.insert(names.quorum, "1 of pg02,pg03 on timeline 2".to_owned());
    let plan = world.plan();
    assert!(plan.contains(&Step::Claim(None)), "{plan:?}");
    let await_at = plan.iter().position(|step| matches!(step, Step::AwaitQuorum(_)));
    let claim_at = plan.iter().position(|step| *step == claim(1, &["pg02", "pg03"]));
    assert!(await_at.is_some() && await_at < claim_at, "{plan:?}");
}
