//! The plan has the right order, and ends in a stable state.

use pgcm_postgres::lsn::Lsn;
use proptest::prelude::*;

use crate::{
    cib::{
        Cib, Names,
        tests::{cib, node},
    },
    replication::sync_plan::*,
};

pub(crate) fn row(name: &str, is_sync: bool, flushed: u64) -> Row {
    Row {
        name: name.to_owned(),
        address: None,
        streaming: true,
        is_sync,
        flushed: Lsn(flushed),
        connected: STEADY,
        replays_late: Duration::ZERO,
    }
}

fn named(name: &str) -> SyncName {
    SyncName::Node(name.to_owned())
}

#[derive(Debug)]
struct Case {
    cib: Cib,
    mode: ReplicationMode,
    strict: bool,
    waits_for: SyncName,
    rows: Vec<Row>,
}

impl Case {
    fn plan(&self) -> Vec<Step> {
        let names = Names::of("Postgresql");
        plan(View {
            own: "pg01",
            cib: &self.cib,
            names: &names,
            mode: self.mode,
            quorum_standbys: 1,
            strict: self.strict,
            timeline: Some(1),
            waits_for: Some(&self.waits_for),
            rows: &self.rows,
        })
    }

    /// Carries out the plan on a model of the cluster.
    fn apply(&mut self, steps: &[Step]) {
        let names = Names::of("Postgresql");
        let mut set = |node: &str, key: &String, value: String| {
            let node = self.cib.nodes.get_mut(node).expect("a known node");
            node.transient.insert(key.clone(), value);
        };
        for step in steps {
            match step {
                Step::Score { node, score } => set(node, &names.score, score.to_string()),
                Step::Status { node, status } => {
                    set(node, &names.status, status.name().to_owned());
                }
                _ => {}
            }
        }
        for step in steps {
            match step {
                Step::DataStatus(values) => {
                    for (node, value) in values {
                        let node = self.cib.nodes.get_mut(node).expect("a known node");
                        let value = value.name().to_owned();
                        node.permanent.insert(names.data_status.clone(), value);
                    }
                }
                Step::WaitFor(name) => self.waits_for = name.clone(),
                _ => {}
            }
        }
    }
}

/// pg01 is the primary, pg02 its synchronous and pg03 its potential standby.
fn healthy() -> Case {
    Case {
        cib: cib(vec![
            node("pg01", &[("status", "PRI"), ("score", "1000")], Some("LATEST")),
            node("pg02", &[("status", "HS:sync"), ("score", "100")], Some("STREAMING|SYNC")),
            node(
                "pg03",
                &[("status", "HS:potential"), ("score", "-INFINITY")],
                Some("STREAMING|POTENTIAL"),
            ),
        ]),
        mode: ReplicationMode::Sync,
        strict: false,
        waits_for: named("pg02"),
        rows: vec![row("pg02", true, 0x500), row("pg03", false, 0x500)],
    }
}

#[test]
fn a_healthy_cluster_needs_nothing() {
    assert_eq!(healthy().plan(), []);
}

#[test]
fn the_second_copy_gets_its_score_before_the_new_primary_gets_its_status() {
    let mut case = healthy();
    case.cib = cib(vec![
        node("pg01", &[("status", "HS:sync"), ("score", "100")], Some("STREAMING|SYNC")),
        node(
            "pg02",
            &[("status", "HS:potential"), ("score", "-INFINITY")],
            Some("STREAMING|SYNC@1"),
        ),
    ]);
    assert_eq!(
        case.plan(),
        [
            Step::DataStatus(vec![("pg01".into(), DataStatus::Latest)]),
            Step::Score { node: "pg01".into(), score: Score::PRIMARY },
            Step::Score { node: "pg02".into(), score: Score::SYNC },
            Step::Status { node: "pg01".into(), status: Status::Primary },
            Step::AwaitSync("pg02".into()),
            Step::DataStatus(vec![("pg02".into(), DataStatus::Sync)]),
            Step::Status { node: "pg02".into(), status: Status::Sync },
        ]
    );
}

#[test]
fn a_lost_standby_is_unpromotable_before_the_primary_stops_waiting() {
    let mut case = healthy();
    case.rows.remove(0);
    assert_eq!(
        case.plan(),
        [
            Step::Score { node: "pg02".into(), score: Score::NEVER },
            Step::DataStatus(vec![("pg02".into(), DataStatus::Disconnected)]),
            Step::ConfirmUnpromotable(vec!["pg02".into()]),
            Step::WaitFor(named("pg03")),
            Step::AwaitSync("pg03".into()),
            Step::DataStatus(vec![("pg03".into(), DataStatus::Sync)]),
            Step::Score { node: "pg03".into(), score: Score::SYNC },
            Step::Status { node: "pg03".into(), status: Status::Sync },
        ]
    );
}

#[test]
fn two_servers_with_the_name_of_one_standby_both_count_as_lost() {
    let mut case = healthy();
    case.rows.remove(0);
    let lost = case.plan();
    case.rows.extend([row("pg02", true, 0x500), row("pg02", false, 0x500)]);
    assert_eq!(case.plan(), lost);
    // Writes do not wait for the real one, so a strict primary must not rely on them being blocked.
    case.rows.retain(|row| row.name == "pg02");
    case.strict = true;
    let plan = case.plan();
    let at = |step| plan.iter().position(|one| *one == step).expect("planned");
    let revoked = at(Step::Score { node: "pg02".into(), score: Score::NEVER });
    assert!(revoked < at(Step::WaitFor(SyncName::Block)), "{plan:?}");
    case.apply(&plan);
    assert_eq!(case.plan(), []);
}

#[test]
fn the_standby_that_operators_want_as_the_primary_becomes_synchronous() {
    for (node, score, expected) in [
        ("pg03", 1, "pg03"),
        ("pg02", -1_000_000, "pg03"),
        ("pg02", 1, "pg02"),
        ("pg03", -1, "pg02"),
    ] {
        let mut case = healthy();
        let node = case.cib.nodes.get_mut(node).expect("there");
        node.preferences.insert("Postgresql".to_owned(), score);
        let changes = case.plan().contains(&Step::WaitFor(named("pg03")));
        assert_eq!(changes, expected == "pg03", "{score}");
        // A banned standby still keeps a second copy if there is no other.
        case.rows.retain(|row| row.name == "pg02");
        assert!(!case.plan().iter().any(|step| matches!(step, Step::WaitFor(_))), "{score}");
    }
}

#[test]
fn the_target_of_a_planned_failover_becomes_synchronous_whatever_operators_prefer() {
    let mut case = healthy();
    let pg02 = case.cib.nodes.get_mut("pg02").expect("there");
    pg02.preferences.insert("Postgresql".to_owned(), 1_000_000);
    assert_eq!(case.plan(), []);
    let pg03 = case.cib.nodes.get_mut("pg03").expect("there");
    pg03.preferences.insert("Postgresql".to_owned(), 1);
    pg03.target_of.insert("Postgresql".to_owned());
    assert!(case.plan().contains(&Step::WaitFor(named("pg03"))));
}

#[test]
fn a_preferred_standby_that_has_just_reconnected_replaces_only_a_banned_one() {
    for (pg02, pg03, is_target, replaced) in [
        (0, 1, false, false),
        (-1, 0, false, false),
        (-1_000_000, 0, false, true),
        (0, 1, true, true),
    ] {
        let mut case = healthy();
        for (name, score) in [("pg02", pg02), ("pg03", pg03)] {
            let node = case.cib.nodes.get_mut(name).expect("there");
            node.preferences.insert("Postgresql".to_owned(), score);
            if is_target && name == "pg03" {
                node.target_of.insert("Postgresql".to_owned());
            }
        }
        case.rows[1].connected = STEADY - Duration::from_secs(1);
        let change = Step::WaitFor(named("pg03"));
        assert_eq!(case.plan().contains(&change), replaced, "{pg02} {pg03} {is_target}");
        case.rows[1].connected = STEADY;
        assert!(case.plan().contains(&change), "{pg02} {pg03}");
        // Without another one it becomes synchronous at once.
        case.rows[1].connected = Duration::ZERO;
        case.rows.remove(0);
        assert!(case.plan().contains(&change), "{pg02} {pg03}");
    }
}

#[test]
fn a_standby_that_replays_late_is_chosen_last_and_replaced() {
    let half = LATE / 2;
    for (pg02, pg03, replaced) in [
        (LATE, Duration::ZERO, true),
        (half, Duration::ZERO, false),
        // They would take turns.
        (LATE, half, false),
    ] {
        let mut case = healthy();
        (case.rows[0].replays_late, case.rows[1].replays_late) = (pg02, pg03);
        let change = Step::WaitFor(named("pg03"));
        assert_eq!(case.plan().contains(&change), replaced, "{pg02:?} {pg03:?}");
        case.waits_for = SyncName::None;
        assert_eq!(case.plan().contains(&change), pg03 < half, "{pg02:?} {pg03:?}");
        // A late standby is better than one that may never be the primary.
        let other = case.cib.nodes.get_mut("pg03").expect("there");
        other.preferences.insert("Postgresql".to_owned(), -1_000_000);
        assert!(case.plan().contains(&Step::WaitFor(named("pg02"))), "{pg02:?} {pg03:?}");
        // The operator may choose it for a planned failover.
        let other = case.cib.nodes.get_mut("pg03").expect("there");
        other.preferences.clear();
        other.target_of.insert("Postgresql".to_owned());
        assert!(case.plan().contains(&change), "{pg02:?} {pg03:?}");
    }
}

#[test]
fn waiting_changes_only_after_the_claims() {
    let mut case = healthy();
    case.rows.remove(0);
    let steps = case.plan();
    let change = Step::WaitFor(named("pg03"));
    assert!(!change.is_next(&steps));
    case.apply(&steps[..3]);
    assert!(change.is_next(&case.plan()));
}

#[test]
fn with_both_standbys_lost_the_primary_goes_on_alone_unless_strict() {
    let mut case = healthy();
    case.rows.clear();
    assert!(case.plan().contains(&Step::WaitFor(SyncName::None)));
    case.strict = true;
    let plan = case.plan();
    assert!(!plan.iter().any(|step| matches!(step, Step::WaitFor(_))), "{plan:?}");
    let revoked = |step: &Step| matches!(step, Step::Score { node, .. } if node == "pg02");
    assert!(!plan.iter().any(revoked), "writes are blocked, so pg02 still holds them all");
}

#[test]
fn a_strict_primary_without_standbys_blocks_writes() {
    let mut case = healthy();
    case.rows.clear();
    case.strict = true;
    case.waits_for = SyncName::None;
    assert!(case.plan().contains(&Step::WaitFor(SyncName::Block)));
}

#[test]
fn a_standby_that_is_named_but_not_proven_is_only_awaited() {
    let mut case = healthy();
    let names = Names::of("Postgresql");
    let pg02 = case.cib.nodes.get_mut("pg02").expect("there");
    pg02.transient.insert(names.score, "-INFINITY".to_owned());
    let plan = case.plan();
    let steps =
        [Step::AwaitSync("pg02".into()), Step::Score { node: "pg02".into(), score: Score::SYNC }];
    assert_eq!(plan, steps);
}

#[test]
fn asynchronous_standbys_are_promotable_while_they_stream() {
    let mut case = healthy();
    case.mode = ReplicationMode::Async;
    let plan = case.plan();
    assert!(plan.contains(&Step::WaitFor(SyncName::None)));
    assert!(plan.contains(&Step::Score { node: "pg03".into(), score: Score::SYNC }));
    assert!(!plan.contains(&Step::Score { node: "pg02".into(), score: Score::NEVER }));
}

fn any_case() -> impl Strategy<Value = Case> {
    let score = prop::option::of(prop::sample::select(vec!["-INFINITY", "100", "1000", "0"]));
    let status = prop::option::of(prop::sample::select(vec!["PRI", "HS:sync", "HS:alone", "STOP"]));
    let data = prop::option::of(prop::sample::select(vec![
        "LATEST",
        "STREAMING|SYNC",
        "STREAMING|POTENTIAL",
        "DISCONNECT",
    ]));
    let nodes = prop::collection::vec((score, status, data, any::<bool>()), 3);
    let late = prop::sample::select(vec![Duration::ZERO, LATE / 2, LATE]);
    let sender = (any::<bool>(), any::<bool>(), 0u64..3, any::<bool>(), late);
    let rows = prop::collection::vec(prop::option::of(sender), 3);
    let waits_for = prop::sample::select(vec![
        SyncName::None,
        SyncName::Block,
        named("pg02"),
        named("pg03"),
        named("gone"),
    ]);
    (nodes, rows, waits_for, any::<bool>(), any::<bool>()).prop_map(
        |(nodes, rows, waits_for, sync, strict)| {
            let name = |index: usize| format!("pg0{}", index + 1);
            let nodes =
                nodes.into_iter().enumerate().map(|(index, (score, status, data, online))| {
                    let pairs: Vec<_> = score
                        .map(|value| ("score", value))
                        .into_iter()
                        .chain(status.map(|value| ("status", value)))
                        .collect();
                    let mut node = node(&name(index), &pairs, data);
                    node.online = online || index == 0;
                    node
                });
            let rows = rows.into_iter().enumerate().skip(1).filter_map(|(index, drawn)| {
                let (streaming, is_sync, flushed, steady, replays_late) = drawn?;
                let connected = if steady { STEADY } else { Duration::ZERO };
                Some(Row {
                    streaming,
                    connected,
                    replays_late,
                    ..row(&name(index), is_sync, flushed)
                })
            });
            Case {
                cib: cib(nodes.collect()),
                mode: if sync { ReplicationMode::Sync } else { ReplicationMode::Async },
                strict,
                waits_for,
                rows: rows.collect(),
            }
        },
    )
}

proptest! {
    #[test]
    fn whoever_is_no_longer_waited_for_was_unpromotable_before(case in any_case()) {
        let names = Names::of("Postgresql");
        let steps = case.plan();
        let Some(at) = steps.iter().position(|step| matches!(step, Step::WaitFor(_))) else {
            return Ok(());
        };
        if case.mode == ReplicationMode::Async {
            return Ok(());
        }
        for other in case.cib.nodes.values().filter(|node| node.name != "pg01") {
            if other.score(&names).is_some_and(Score::allows_promotion) {
                let revoke = Step::Score { node: other.name.clone(), score: Score::NEVER };
                prop_assert!(steps[..at].contains(&revoke), "{steps:?}");
                let confirmed = steps[..at].iter().any(|step| {
                    matches!(step, Step::ConfirmUnpromotable(nodes) if nodes.contains(&other.name))
                });
                prop_assert!(confirmed, "{steps:?}");
            }
        }
    }

    #[test]
    fn nobody_becomes_promotable_without_proof(case in any_case()) {
        let steps = case.plan();
        for (at, step) in steps.iter().enumerate() {
            if let Step::Score { node, score } = step
                && case.mode == ReplicationMode::Sync
                && node != "pg01"
                && score.allows_promotion()
            {
                prop_assert!(steps[..at].contains(&Step::AwaitSync(node.clone())), "{steps:?}");
            }
        }
    }

    #[test]
    fn a_plan_carried_out_leaves_nothing_to_do(mut case in any_case()) {
        let steps = case.plan();
        case.apply(&steps);
        prop_assert_eq!(case.plan(), []);
    }

    #[test]
    fn at_most_one_synchronous_claim_remains(mut case in any_case()) {
        let steps = case.plan();
        case.apply(&steps);
        let names = Names::of("Postgresql");
        let complete = case.cib.nodes.values().filter(|node| {
            node.name != "pg01" && node.data_status(&names).is_some_and(DataStatus::is_complete)
        });
        prop_assert!(complete.count() <= 1);
    }
}
