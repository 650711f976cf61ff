//! Searches for histories in which an acknowledged commit is lost, or no node is promoted.
//!
//! Three nodes, each with its own WAL, its own copy of the CIB and the action that it is in the middle of. Pacemaker
//! promotes any node that it might promote. Machines, networks and agents fail at any moment. All decisions are made by
//! the functions that the agent uses. In further histories an [`operator`] works by hand.
//!
//! When nodes join, the CIB with the highest version wins, as in Pacemaker. It can be that of a node that was away.

mod agent;
mod claims;
mod commits;
mod network;
mod operator;
mod pacemaker;
mod primary;
#[path = "../../../../tests/faults/random.rs"]
mod random;
mod reached;
mod server;
mod task;
mod watch;
mod world;

use std::{
    env,
    time::{Duration, Instant},
};

use pgcm_system::clock;

use crate::{
    cib::claim::DataStatus,
    parameters::ReplicationMode,
    simulation::{
        network::{NODES, names},
        operator::{ON_ANOTHER_NODE, WITHOUT_STANDBY},
        pacemaker::Operation,
        random::Random,
        reached::{Reached, STATES, STATES_BY_HAND, State},
        server::Role,
        world::{Event, Missing, Rules, TURNS, World},
    },
};

/// Each run plays the same histories, so a change fails only by its own fault. `PGCM_SIMULATION_SEED` is another first
/// seed, or `new`. `PGCM_SIMULATION_HISTORIES` is another number, and `PGCM_SIMULATION_SECONDS` a time instead.
const FIRST_SEED: u64 = 1_000_000;
const HISTORIES: u64 = 5_000;

/// At least one of so many histories must reach each of [`STATES`]. The rarest is in about one of 500.
const ONE_IN: u64 = 2_000;

/// Histories with an operator are longer, so there are fewer.
const HISTORIES_BY_HAND: u64 = 1_000;
/// The operator returns before one of so many events.
const SESSION_ONE_IN: u64 = 400;

/// What can happen to a node, and how often it does, compared with the others.
const EVENTS: &[(u64, &str, Event)] = &[
    (20, "a client commits", World::commit),
    (40, "receives WAL", World::receive),
    (60, "the agent does one task", |world, node| _ = world.act(node)),
    (20, "the agent hurries", World::hurry),
    (20, "a monitor is due", |world, node| world.begin(node, Operation::Monitor)),
    (20, "receives a change of the CIB", |world, node| _ = world.network.deliver(node)),
    (20, "writes an attribute", |world, node| _ = world.network.write_attribute(node)),
    (20, "Pacemaker decides", World::schedule),
    (10, "supervise publishes", World::publish),
    (4, "Corosync notices changes", |world, _| world.network.notice()),
    (2, "a planned failover to it", |world, node| world.target = Some(node)),
    (1, "the parameters change", World::configure),
    (2, "the agent is killed", World::kill_agent),
    (4, "loses its replication connection", World::disconnect),
    (20, "connects to the candidate", World::fall_back),
    (4, "may connect again", |world, node| world.servers[node].is_refused = false),
    (1, "Postgres is killed", World::stop_server),
    (1, "the machine is switched off", World::kill_machine),
    (4, "the machine boots", |world, node| world.network.boot(node)),
    (1, "freezes", |world, node| world.network.machines[node].frozen = true),
    (4, "continues", |world, node| world.network.machines[node].frozen = false),
    (2, "is cut off", |world, node| world.network.isolate(Some(node))),
    (20, "is cut off if it is being promoted", World::isolate_candidate),
    (6, "comes back just as the primary dies", World::come_back),
    (1, "is away for a part of a monitor", World::come_back_soon),
    (4, "receives changes before it joins", |world, node| world.network.listen(node)),
    (1, "has another preference", |world, node| world.network.prefer(node)),
    (4, "changes the configuration", |world, node| world.network.reconfigure(node)),
    (2, "the network works again", |world, _| world.network.isolate(None)),
];

/// A cluster that works, for each set of parameters.
fn worlds(modes: &[ReplicationMode], missing: Option<Missing>) -> Vec<World> {
    let parameters = [(1, false), (1, true), (2, false), (2, true)];
    let rules = modes.iter().flat_map(|&mode| {
        parameters.map(|(quorum_standbys, strict)| Rules { mode, quorum_standbys, strict })
    });
    rules.map(|rules| World { missing, ..World::new(rules) }).collect()
}

/// Plays one history, and returns how it ended and what it reached before its last fault.
fn play(seed: u64, worlds: &[World], log: Option<Vec<String>>) -> (World, Reached) {
    let mut random = Random::of(seed);
    let start = usize::try_from(random.next() % worlds.len() as u64).expect("small");
    let mut world = World { random: random.clone(), log, ..worlds[start].clone() };
    let mut reached = Reached::default();
    // Some histories have many faults of one kind and none of another.
    let odds: Vec<u64> = EVENTS.iter().map(|it| it.0 * random.pick(&[0, 1, 2, 2, 4])).collect();
    let all = odds.iter().sum::<u64>().max(1);
    for step in 0..random.next() % 400 {
        let mut drawn = random.next() % all;
        let is_drawn = |odds: &u64| {
            let found = drawn < *odds;
            drawn = drawn.saturating_sub(*odds);
            found
        };
        if world.has_operator && (step == 0 || random.next().is_multiple_of(SESSION_ONE_IN)) {
            world.happen("maintenance", World::work_in_maintenance, random.pick(&[0, 1, 2]));
        }
        let (_, name, event) = EVENTS[odds.iter().position(is_drawn).unwrap_or(0)];
        world.happen(name, event, random.pick(&[0, 1, 2]));
        reached::note(&mut reached, &worlds[start], &world);
        if world.violation.is_some() {
            return (world, reached);
        }
    }
    world.note(|| "all faults end".to_owned());
    world.recover();
    if world.has_operator {
        reached::note(&mut reached, &worlds[start], &world);
    }
    (world, reached)
}

/// Plays a history again, and describes it.
fn describe(seed: u64, worlds: &[World]) -> String {
    let World { rules, log, network, servers, violation, .. } =
        play(seed, worlds, Some(Vec::new())).0;
    let log = log.unwrap_or_default().join("\n");
    let nodes: String =
        network.machines.iter().zip(servers).map(|it| format!("{it:?}\n")).collect();
    format!("{rules:?}\n{log}\n{nodes}seed {seed}: {}", violation.unwrap_or_default())
}

fn setting(name: &str, usual: u64) -> u64 {
    match env::var(name).unwrap_or_default().as_str() {
        "" => usual,
        "new" if name.ends_with("SEED") => clock::unix_ms() % 1_000_000_000,
        text => text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")),
    }
}

#[test]
fn no_history_loses_a_commit_or_ends_without_a_primary() {
    let worlds = worlds(&[ReplicationMode::Sync, ReplicationMode::Quorum], None);
    search(&worlds, HISTORIES, &STATES);
}

/// Clients can commit again at the latest after the operator has answered the agent's question.
#[test]
fn no_history_with_an_operator_loses_a_commit_or_ends_without_a_primary() {
    search(&worlds_with_operator(None), HISTORIES_BY_HAND, &STATES_BY_HAND);
}

fn worlds_with_operator(missing: Option<Missing>) -> Vec<World> {
    let worlds = worlds(&[ReplicationMode::Sync, ReplicationMode::Quorum], missing);
    worlds.into_iter().map(|world| World { has_operator: true, ..world }).collect()
}

#[test]
fn with_claims_that_outlast_the_watch_work_by_hand_loses_commits_in_two_ways() {
    let (without, with) = (worlds_with_operator(Some(Missing::Watch)), worlds_with_operator(None));
    for cause in [ON_ANOTHER_NODE, WITHOUT_STANDBY] {
        finds(&without, &with, |world, what| loses_a_commit(world, what) && what.contains(cause));
    }
}

fn search(worlds: &[World], usual: u64, states: &[(&str, State)]) {
    let first = setting("PGCM_SIMULATION_SEED", FIRST_SEED);
    let least = setting("PGCM_SIMULATION_HISTORIES", usual);
    assert!(least > 0, "PGCM_SIMULATION_HISTORIES must be above 0");
    let until = Instant::now() + Duration::from_secs(setting("PGCM_SIMULATION_SECONDS", 0));
    let mut histories = 0;
    let mut counts: Vec<_> = states.iter().map(|(state, _)| (state, 0)).collect();
    while histories < least || Instant::now() < until {
        let seed = first + histories;
        histories += 1;
        let (ended, reached) = play(seed, worlds, None);
        if let Some(violation) = ended.violation {
            println!("{}", describe(seed, worlds));
            panic!(
                "seed {seed}: {violation}\nPGCM_SIMULATION_SEED={seed} begins with this history"
            );
        }
        for ((_, count), reached) in counts.iter_mut().zip(reached) {
            *count += u64::from(reached);
        }
    }
    println!("{histories} histories from seed {first} on");
    for (state, count) in &counts {
        println!("{count:7} reached: {state}");
    }
    for (state, count) in counts {
        assert!(
            count >= histories / ONE_IN,
            "only {count} of {histories} histories from seed {first} on reached: {state}"
        );
    }
}

/// Takes a guard away, and checks that the simulation finds a history that `ends_badly`. The same seed must do no harm
/// with the guard.
fn notices(missing: Missing, ends_badly: fn(&World, &str) -> bool) {
    let modes = [ReplicationMode::Sync, ReplicationMode::Quorum];
    finds(&worlds(&modes, Some(missing)), &worlds(&modes, None), ends_badly);
}

fn finds(without: &[World], with: &[World], ends_badly: impl Fn(&World, &str) -> bool) {
    let missing = without[0].missing;
    let is_bad = |seed: &u64| {
        let (ended, _) = play(*seed, without, None);
        ended.violation.as_ref().is_some_and(|what| ends_badly(&ended, what))
    };
    let found = (1..100_000).find(is_bad).unwrap_or_else(|| panic!("no harm without {missing:?}"));
    println!("{}", describe(found, without));
    assert_eq!(play(found, with, None).0.violation, None);
}

fn loses_a_commit(_: &World, violation: &str) -> bool {
    violation.contains("lacks")
}

#[test]
fn a_claim_that_ends_too_late_is_noticed() {
    notices(Missing::Revocation, loses_a_commit);
}

#[test]
fn a_claim_that_no_majority_confirms_is_noticed() {
    notices(Missing::Confirmation, loses_a_commit);
}

#[test]
fn with_the_old_rule_a_candidate_that_is_cut_off_causes_two_timelines_of_one_number() {
    for missing in [Missing::Durability, Missing::LastLook] {
        notices(missing, |world, what| {
            what.contains("second timeline") && !world.network.went_back
        });
    }
}

#[test]
fn with_the_old_rule_old_claims_come_back_and_a_commit_is_lost() {
    for missing in [Missing::Durability, Missing::Precedence] {
        notices(missing, |world, what| loses_a_commit(world, what) && world.network.went_back);
    }
}

#[test]
fn a_joining_node_that_gets_the_raised_epoch_is_noticed() {
    notices(Missing::Condition, |world, what| {
        loses_a_commit(world, what) && world.network.went_back
    });
}

/// The primary is cut off and revokes its standby's claim. When the network works again, the CIB of the standby
/// replaces its own, and the claim is back.
#[test]
fn commits_wait_for_a_standby_whose_claim_came_back() {
    let rules = Rules { mode: ReplicationMode::Sync, quorum_standbys: 1, strict: false };
    let mut world = World::new(rules);
    let waits_for = |world: &World| world.servers[0].setting().setting();
    assert_eq!(waits_for(&world), "\"pg02\"");
    world.network.isolate(Some(0));
    world.disconnect(1);
    world.disconnect(2);
    world.commit(0);
    world.begin(0, Operation::Monitor);
    // It makes its plan, and has quorum.
    (0..2).for_each(|_| _ = world.act(0));
    world.network.notice();
    // It revokes the claims.
    (0..5).for_each(|_| _ = world.act(0));
    (0..2).for_each(|_| world.network.reconfigure(1));
    world.kill_machine(2);
    world.network.notice();
    world.network.isolate(None);
    world.network.notice();
    world.hurry(0);
    assert_eq!(waits_for(&world), "\"pg02\"");
}

/// A standby is promoted by hand, commits, and is killed. After the maintenance the primary revokes its claim. Then
/// first the standby's machine is lost, and then the primary's Postgres.
#[test]
fn a_node_that_the_primary_waited_for_is_not_forgotten_when_both_die() {
    let rules = Rules { mode: ReplicationMode::Sync, quorum_standbys: 1, strict: false };
    let mut world = World { log: Some(Vec::new()), has_operator: true, ..World::new(rules) };
    world.maintain(|world| {
        for work in [World::promote_by_hand, World::commit, World::stop_server] {
            world.happen("work by hand", work, 2);
        }
    });
    world.begin(0, Operation::Monitor);
    world.hurry(0);
    world.flow();
    let claim = world.read_cib(0, 0).data_status(NODES[2], names());
    assert_eq!(claim, Some(DataStatus::Disconnected), "{:#?}", world.log);
    world.kill_machine(2);
    world.stop_server(0);
    for _ in 0..TURNS {
        world.network.notice();
        world.schedule(0);
        for node in [0, 1] {
            world.begin(node, Operation::Monitor);
            world.hurry(node);
            world.flow();
        }
    }
    assert!(world.servers.iter().all(|it| it.role != Role::Primary), "{:#?}", world.log);
    world.recover();
    assert_eq!((world.primary, &world.violation), (Some(2), &None), "{:#?}", world.log);
}

/// All standbys follow the candidate while it is promoted. Then it dies after its first commit, and for ever. Its agent
/// does nothing after the promotion.
#[test]
fn a_new_primary_that_dies_after_its_first_commit_is_replaced() {
    for mode in [ReplicationMode::Sync, ReplicationMode::Quorum] {
        let rules = Rules { mode, quorum_standbys: 1, strict: false };
        let mut world = World { log: Some(Vec::new()), ..World::new(rules) };
        world.begin(0, Operation::Demote);
        world.act(0);
        world.fall_back(2);
        world.stream(2, usize::MAX);
        world.hurry(0);
        world.begin(1, Operation::Promote);
        for _ in 0..TURNS {
            if world.servers[1].role == Role::Primary {
                break;
            }
            world.act(1);
            for node in [0, 2] {
                while world.network.deliver(node) {}
            }
            world.stream(2, usize::MAX);
        }
        world.actions[1] = None;
        world.publish(1);
        let known = world.acknowledged.len();
        world.commit(1);
        world.stream(2, usize::MAX);
        world.happen("nothing", |_, _| {}, 1);
        assert_eq!(world.acknowledged.len(), known + 1, "{mode:?}: {:#?}", world.log);
        world.kill_machine(1);
        for _ in 0..TURNS {
            world.network.notice();
            world.schedule(0);
            for node in [0, 2] {
                world.begin(node, Operation::Monitor);
                world.hurry(node);
                while world.network.deliver(node) {}
            }
        }
        assert_eq!((world.primary, &world.violation), (Some(2), &None), "{:#?}", world.log);
    }
}
