//! What all operations have in common. The two of an upgrade need real clusters, and the others get one in memory.

use std::{fs, path::Path, time::Duration};

use pgcm::{
    exit::Exit,
    model::{Attempt, Operation, Primary, Stage},
    operation::{
        context::Context,
        driver::{self, report::Report},
        failover::Failover,
        hand_over::HandOver,
        manager_stop::{ManagerStop, PendingStop},
        options::OperationOptions,
        progress::Event,
        restart::in_place::RestartInPlace,
        upgrade::{Upgrader, switch::Switch, verify::Verify},
    },
    store::history,
};
use pgcm_testing::{ends, eventually};
use tokio_util::sync::CancellationToken;

use super::world::{World, connect};
use crate::{
    events::{Machine, is_watched, told},
    support::{
        etcd::{delete, put},
        failover::{context, is_locked, options, seeing, start},
        fake_cluster::{Fault, Judged},
    },
};

/// Each operation with its exit code under a veto, the last step at which a signal is undone, and the code after that step.
const OPERATIONS: [(Operation, Exit, &str, Exit); 6] = [
    (Operation::FAILOVER, Exit::Refused, "migrate", Exit::ManualAction),
    (Operation::HAND_OVER, Exit::Refused, "migrate", Exit::ManualAction),
    (Operation::RESTART, Exit::Refused, "verify", Exit::PutBack),
    // The cluster manager stops Postgres in any case.
    (Operation::MANAGER_STOP, Exit::Done, "verify", Exit::PutBack),
    (Operation::UPGRADE_VERIFY, Exit::Refused, "resume", Exit::PutBack),
    (Operation::UPGRADE_SWITCH, Exit::Refused, "commit", Exit::Done),
];

/// A stop after which the same node is the primary.
struct Restarts(Primary);

#[tonic::async_trait]
impl PendingStop for Restarts {
    async fn release_and_wait(&self, _: Duration) -> Result<Primary, String> {
        Ok(self.0.clone())
    }
}

struct Clusters {
    in_memory: (Context, Judged),
    real: World,
}

impl Clusters {
    fn is_real(operation: Operation) -> bool {
        operation.purpose == Operation::UPGRADE_SWITCH.purpose
    }

    fn context(&self, operation: Operation) -> Context {
        let usual = if Self::is_real(operation) {
            self.real.upgrader().context
        } else {
            self.in_memory.0.clone()
        };
        // A slow machine can make an attempt give up.
        usual.with(OperationOptions { attempts: 20, ..usual.options.clone() })
    }

    fn set_veto(&self, is_set: bool) {
        let file = self.real.pgcm.path("veto");
        if is_set {
            self.in_memory
                .1
                .refuse(&format!("{}/supervise", self.in_memory.1.primary()), "failover-requested");
            fs::write(file, "").unwrap();
        } else {
            self.in_memory.1.allow();
            fs::remove_file(file).unwrap();
        }
    }

    async fn run(&self, operation: Operation, context: Context) -> Report {
        let primary = Restarts(context.store.view().await.unwrap().unwrap().primary);
        let (upgrader, to) =
            (Upgrader { context, ..self.real.upgrader() }, self.real.active().await.other());
        let (node, context) = (&primary.0.name, &upgrader.context);
        let report = async {
            match operation {
                Operation::FAILOVER => driver::run(context, Failover::default).await.0,
                Operation::HAND_OVER => driver::run(context, || HandOver::new(node)).await.0,
                Operation::RESTART => driver::run(context, RestartInPlace::default).await.0,
                Operation::MANAGER_STOP => {
                    driver::run(context, || ManagerStop::new(node, &primary)).await.0
                }
                Operation::UPGRADE_VERIFY => {
                    driver::run(context, || Verify::new(&upgrader)).await.0
                }
                _ => driver::run(context, || Switch::new(&upgrader, to)).await.0,
            }
        };
        ends(operation.name, Box::pin(report)).await
    }

    /// Runs `operation` with a signal at the beginning of `step`. Just after a switch, the checks may refuse the next one.
    async fn interrupt(&self, operation: Operation, step: &'static str) -> Report {
        eventually(step, async || {
            let stop = CancellationToken::new();
            let context = Context { stop: stop.clone(), ..self.context(operation) };
            let signalled = seeing(context, move |event| {
                if matches!(event, Event::Begun { step: begun, .. } if *begun == step) {
                    stop.cancel();
                }
            });
            let report = self.run(operation, signalled.clone()).await;
            if signalled.stop.is_cancelled() { Ok(report) } else { Err(report.to_string()) }
        })
        .await
    }

    /// Asserts that nothing is left of the attempt in `report`, and that the history has it if it got past its checks.
    async fn has_ended(&self, operation: Operation, report: &Report, has_begun: bool) {
        let store = self.context(operation).store;
        assert!(!is_locked(&store).await, "{report}");
        assert!(
            self.in_memory.1.paused().is_empty() && !self.in_memory.1.has_constraint(),
            "{report}"
        );
        assert_eq!(
            self.real.agents[super::world::PROXY]
                .as_ref()
                .unwrap()
                .metric("pgcm_pgbouncer_paused")
                .await,
            0.0
        );
        let (_, entries, _) = history::read(&store).await.unwrap();
        let entry = entries
            .iter()
            .map(|it| &it.change)
            .find(|it| it.attempt.as_ref() == Some(&report.attempt));
        let expected = (has_begun || operation.is_unattended)
            .then_some((Some(operation.name), report.outcome));
        assert_eq!(entry.map(|it| (it.operation.as_deref(), &*it.outcome)), expected, "{report}");
    }
}

/// Starts the old cluster. Its supervises refuse while the file `veto` exists, and have `more` sections.
async fn with_veto(more: impl Fn(&World) -> String) -> World {
    let mut world = World::old().await;
    let veto = world.pgcm.path("veto");
    let section = format!(
        "[[events]]\non = ['failover-requested']\ncommand = ['test', '!', '-e', {veto:?}]\n"
    );
    world.set_events(section + &more(&world)).await;
    world.prepare().await;
    world.done(&["verify"]).await;
    world
}

/// Waits until `file` has this `event` of `operation`.
async fn is_told(file: &Path, event: &str, operation: Operation) {
    let has_it = async || {
        told(file).iter().any(|it| it["event"] == event && it["operation"] == operation.name)
    };
    eventually(&format!("{event} of {}", operation.name), has_it).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_obeys_lock_and_veto_is_recorded_and_survives_a_signal_at_every_step() {
    let (_server, store, cluster) = start().await;
    let real = with_veto(|_| String::new()).await;
    let clusters = Clusters { in_memory: (context(&store, options("ops")), cluster), real };
    for (operation, vetoed, last_undone, later) in OPERATIONS {
        let (context, file) =
            (clusters.context(operation), clusters.real.pgcm.path(operation.name));
        let _events = Machine::start(&context.store, "pg01", "{ cat; echo; } >> \"$0\"", &file);
        is_watched(&context.store).await;

        let other = context.lock_at(pgcm::model::LOCK, Attempt::new("other", "test", "running"));
        context.take(&other).await.unwrap();
        assert_eq!(
            clusters.run(operation, context.clone()).await.exit,
            Exit::Locked,
            "{operation:?}"
        );
        other.release().await.unwrap();

        clusters.set_veto(true);
        let report = clusters.run(operation, context.clone()).await;
        let refusals = Vec::from_iter(
            report.findings.iter().filter(|it| it.refuses()).map(|it| it.finding.check.name()),
        );
        assert_eq!(report.exit, vetoed, "{report}");
        assert_eq!(
            refusals,
            Vec::from_iter((vetoed == Exit::Refused).then_some("failover-requested"))
        );
        clusters.has_ended(operation, &report, vetoed == Exit::Done).await;
        clusters.set_veto(false);

        let done = clusters.run(operation, context).await;
        assert_eq!(done.exit, Exit::Done, "{done}");
        clusters.has_ended(operation, &done, true).await;
        is_told(&file, "failover-began", operation).await;
        is_told(&file, "failover-ended", operation).await;

        let mut expected = Exit::PutBack;
        for step in done.steps.iter().map(|it| it.step) {
            let report = clusters.interrupt(operation, step).await;
            assert_eq!(report.exit, expected, "{} at {step}: {report}", operation.name);
            let has_begun = ![Stage::Checks.name(), Stage::Lock.name()].contains(&step);
            clusters.has_ended(operation, &report, has_begun).await;
            if step == Stage::Pause.name() {
                is_told(&file, "failover-failed", operation).await;
            }
            expected = if step == last_undone { later } else { expected };
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_obeys_the_veto_admits_held_clients_and_is_reported_as_planned() {
    let reports = |it: &World| {
        format!(
            "[[events]]\ncommand = ['sh', '-c', '{{ cat; echo; }} >> $0', {:?}]",
            it.pgcm.path("told")
        )
    };
    let world = with_veto(reports).await;
    fs::write(world.pgcm.path("veto"), "").unwrap();
    assert!(world.refused(&["switch"]).await.contains("[failover-requested]"));
    fs::remove_file(world.pgcm.path("veto")).unwrap();

    // pgcm holds the database of this transaction, and then gives up.
    let job = connect(world.pgbouncer.port, "app").await.unwrap();
    job.batch_execute("BEGIN; SELECT").await.unwrap();
    world.pgcm.set("[failover]\ndrain-timeout = '6s'");
    assert_eq!(world.upgrade(&["switch", "--attempts", "1"]).await.0, Exit::PutBack as i32);
    drop(job);

    // Both primaries have the same node and the same timeline.
    world.done(&["switch"]).await;
    let changed = async || {
        told(&world.pgcm.path("told")).into_iter().find(|it| it["event"] == "primary-changed")
    };
    assert_eq!(eventually("the new primary is reported", changed).await["planned"], "yes");
}

/// As when a drain takes the pods of a pooler and of the primary together.
#[tokio::test]
async fn an_agent_that_ends_before_the_pause_stops_a_failover_but_not_the_hold_for_the_manager() {
    let (_server, store, cluster) = start().await;
    let primary = Restarts(store.view().await.unwrap().unwrap().primary);
    let context = context(&store, options("ops"));
    cluster.fault("app01/proxy pause", Fault::Gone);
    let held = Box::pin(driver::run(&context, || ManagerStop::new("pg01", &primary))).await.0;
    assert_eq!(held.exit, Exit::Done, "{held}");
    assert!(held.findings.iter().any(|it| it.finding.message.contains("app01/proxy")), "{held}");
    assert!(cluster.calls().iter().any(|it| it.starts_with("pg01/") && it.ends_with(" pause")));
    assert_eq!(cluster.paused(), [""; 0]);
    let moved = Box::pin(driver::run(&context, Failover::default)).await.0;
    assert_eq!(moved.exit, Exit::PutBack, "{moved}");

    // The address of a deleted pod does not even refuse.
    cluster.fault("app01/proxy pause", Fault::Hang);
    let context = context
        .with(OperationOptions { pause_timeout: crate::support::margin(), ..options("ops") });
    let held = Box::pin(driver::run(&context, || ManagerStop::new("pg01", &primary))).await.0;
    assert_eq!(held.exit, Exit::Done, "{held}");
}

/// As when `helm upgrade` replaces poolers and the primary together.
#[tokio::test]
async fn the_hold_for_the_manager_takes_in_a_new_agent_and_does_not_begin_again() {
    let (_server, store, cluster) = start().await;
    let primary = Restarts(store.view().await.unwrap().unwrap().primary);
    let context = context(&store, options("ops"));
    let late = delete(&store, "/agents/app01/proxy").await;
    cluster.fault("prepare", Fault::Waits);
    let starts = async {
        cluster.is_called("pg01/supervise prepare", 1).await;
        put(&store, &late.key, &late.value).await;
        cluster.heal();
    };
    let held = Box::pin(driver::run(&context, || ManagerStop::new("pg01", &primary)));
    let ((held, _), ()) = tokio::join!(held, starts);
    assert!(held.exit == Exit::Done && held.earlier.is_empty(), "{held}");
    assert!(cluster.calls().iter().any(|it| it == "app01/proxy pause"), "{held}");
    assert_eq!(cluster.paused(), [""; 0]);
}

/// As when many proxies share a busy machine.
#[tokio::test]
async fn the_hold_for_the_manager_asks_a_late_agent_once_more() {
    for answers in [true, false] {
        let (_server, store, cluster) = start().await;
        let primary = Restarts(store.view().await.unwrap().unwrap().primary);
        let health_check_timeout = crate::support::margin();
        let context = context(&store, OperationOptions { health_check_timeout, ..options("ops") });
        cluster.fault("app01/proxy health", Fault::Hang);
        cluster.fault("prepare", Fault::Waits);
        let recovers = async {
            cluster.is_called("pg01/supervise prepare", 1).await;
            cluster.heal();
            if !answers {
                cluster.fault("app01/proxy health", Fault::Hang);
            }
        };
        let held = Box::pin(driver::run(&context, || ManagerStop::new("pg01", &primary)));
        let ((held, _), ()) = tokio::join!(held, recovers);
        assert_eq!(held.exit, Exit::Done, "{held}");
        let count = |call: &str| cluster.calls().iter().filter(|it| *it == call).count();
        assert_eq!(count("app01/proxy health"), 2, "{:?}", cluster.calls());
        assert_eq!(count("app01/proxy pause"), usize::from(answers), "{held}");
        assert_eq!(cluster.paused(), [""; 0]);
    }
}
