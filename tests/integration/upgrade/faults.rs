//! Kills, freezes and cuts off each party at the beginning of each step of a switch.

mod whole;

use std::{
    panic::resume_unwind,
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use nix::sys::signal::Signal;
use pgcm::{
    exit::Exit,
    model::upgrade::Side,
    operation::{
        context::Context,
        progress::{Event, Progress},
        upgrade::{Upgrader, switch},
    },
};
use pgcm_testing::{ends, equal, eventually};
use tokio::{sync::oneshot, time::sleep};

use super::world::{DATABASES, PROXY, World, at};
use crate::support::switch::{Fault, Victim, assert_exit_is_true};

const STEPS: [&str; 10] =
    ["lock", "checks", "prepare", "pause", "fence", "drain", "commit", "open", "follow", "resume"];
/// Longer than the lock and the intent last, and than the pause.
const OUTAGE: Duration = Duration::from_secs(11);

/// Stops the thread of the command before one step. If the sender of `go` is dropped, the command dies there.
struct Halt {
    step: &'static str,
    arrived: Mutex<Option<oneshot::Sender<()>>>,
    go: Mutex<mpsc::Receiver<()>>,
}

impl Progress for Halt {
    fn report(&self, event: &Event<'_>) {
        if matches!(event, Event::Begun { step, .. } if *step == self.step)
            && let Some(arrived) = self.arrived.lock().unwrap().take()
        {
            arrived.send(()).unwrap();
            if self.go.lock().unwrap().recv().is_err() {
                resume_unwind(Box::new("killed"));
            }
        }
    }
}

/// Runs one attempt on a thread of its own, which also renews the lock.
fn begin(world: &World, to: Side, halt: Halt) -> oneshot::Receiver<(Exit, String)> {
    let (upgrader, (sender, ended)) = (world.upgrader(), oneshot::channel());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let context = Context { progress: Arc::new(halt), ..upgrader.context };
        let outcome = runtime.block_on(switch::run(&Upgrader { context, ..upgrader }, to));
        let refusals =
            outcome.findings.iter().filter(|it| it.refuses()).map(|it| format!("; {}", it.finding));
        let earlier = outcome.earlier.iter().map(|it| format!("; before: {}", it.reason));
        let _ = sender.send((
            outcome.exit,
            outcome.message.clone() + &refusals.chain(earlier).collect::<String>(),
        ));
    });
    ended
}

impl World {
    /// Begins the `fault`, or ends it. `source` is the index of the cluster that was active.
    async fn strike(&mut self, (victim, fault): (Victim, Fault), source: usize, begins: bool) {
        let signal = if begins { Signal::SIGSTOP } else { Signal::SIGCONT };
        let side = if matches!(victim, Victim::Source | Victim::SourceSupervise) {
            source
        } else {
            1 - source
        };
        match (victim, fault) {
            (Victim::Command, Fault::CutOff) => self.wires[3].cut(begins),
            (Victim::Command, _) => {}
            (Victim::Etcd, Fault::Kill) if begins => self.etcd.stop(),
            (Victim::Etcd, Fault::Kill) => self.etcd.start().await,
            (Victim::Etcd, Fault::Freeze) => self.etcd.signal(signal),
            (Victim::Etcd, Fault::CutOff) => self.wires.iter().for_each(|it| it.cut(begins)),
            (Victim::Source | Victim::Target, _) => {
                let server = if side == 0 { &mut self.old } else { self.new.as_mut().unwrap() };
                match fault {
                    Fault::Kill if begins => server.stop(),
                    Fault::Kill => server.start().await,
                    Fault::Freeze => server.signal(signal),
                    Fault::CutOff => server.wire.cut(begins),
                }
            }
            _ => {
                let index = if victim == Victim::Proxy { PROXY } else { side };
                match fault {
                    Fault::Kill if begins => self.agents[index] = None,
                    Fault::Kill => self.start_agent(index).await,
                    Fault::Freeze => self.supervise(index).signal(signal),
                    Fault::CutOff => self.wires[index].cut(begins),
                }
            }
        }
    }

    /// Waits until nothing is left of the last attempt, and both clusters have the same rows.
    async fn settles(&self) {
        let is_free = async || {
            self.etcd
                .client()
                .upgrade()
                .await
                .ok()
                .filter(|it| it.lock.is_none() && it.intent.is_none())
        };
        eventually("the lock and the intent are gone", is_free).await;
        self.are_agents_ready().await;
        let sum = "SELECT (count(*), sum(id))::text FROM ledger";
        for database in DATABASES {
            let same = async || {
                equal(self.old.sql(database, sum).await, self.new().sql(database, sum).await)
            };
            eventually("both clusters have the same rows", same).await;
        }
        let (active, passive) = self.sides(self.active().await == Side::New);
        eventually("only one cluster is open", async || {
            passive.is_fenced().await && !active.is_fenced().await
        })
        .await;
    }

    /// Begins a switch. Returns what lets it go on, and its result.
    async fn halted_at(
        &self,
        step: &'static str,
    ) -> (mpsc::Sender<()>, oneshot::Receiver<(Exit, String)>) {
        let source = self.active().await;
        eventually("the switch reaches the step", async || {
            let ((arrived, arrives), (go, goes)) = (oneshot::channel(), mpsc::channel());
            let ended = begin(
                self,
                source.other(),
                Halt { step, arrived: Mutex::new(Some(arrived)), go: Mutex::new(goes) },
            );
            match arrives.await {
                Ok(()) => Ok((go, ended)),
                Err(_) => Err(ended.await),
            }
        })
        .await
    }

    async fn cell(&mut self, strike: (Victim, Fault), step: &'static str) {
        let (source, mut load) = (self.active().await, self.load().await);
        [&self.old, self.new()].iter().for_each(|it| load.bypass(&at(it.wire.port)));
        let (go, mut ended) = self.halted_at(step).await;
        let (index, mut go) = (usize::from(source == Side::New), Some(go));
        self.strike(strike, index, true).await;
        match strike {
            (Victim::Command, Fault::Kill) => go = None,
            (Victim::Command, Fault::Freeze) => {}
            _ => go.take().unwrap().send(()).unwrap(),
        }
        sleep(OUTAGE).await;
        self.strike(strike, index, false).await;
        go.into_iter().for_each(|go| go.send(()).unwrap());
        let result = ends("the command", &mut ended).await.ok();
        load.goes_on(1).await;
        let written = load.stop().await;
        self.settles().await;

        let has_moved = self.active().await != source;
        println!(
            "{strike:?} at {step}: moved: {has_moved}; {} errors; {result:?}",
            written.errors.len()
        );
        self.old.has_all(&written).await;
        assert_eq!(written.changes_of_side(), usize::from(has_moved));
        if let Some((exit, _)) = result {
            assert_exit_is_true(exit as i32, has_moved);
        }
        let is_early = STEPS[..5].contains(&step);
        if strike.0 == Victim::Command || (strike.0 == Victim::TargetSupervise && is_early) {
            assert_eq!(written.errors, [""; 0]);
        }
    }
}

async fn cells(all: impl IntoIterator<Item = (Victim, Fault, &'static str)>) {
    let mut world = World::old().await;
    world.prepare().await;
    world.done(&["verify"]).await;
    for (victim, fault, step) in all {
        Box::pin(world.cell((victim, fault), step)).await;
    }
    world.done(&["verify"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_dies_or_freezes_around_the_commit_costs_clients_only_time() {
    use {Fault::*, Victim::*};
    cells([(Command, Kill, "commit"), (Command, Kill, "open"), (Command, Freeze, "drain")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_continue_by_themselves_after_a_fault_around_the_commit() {
    use {Fault::*, Victim::*};
    cells([(Etcd, Freeze, "commit"), (TargetSupervise, Kill, "commit"), (Source, Kill, "drain")])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_changes_after_the_checks_keeps_clients_where_they_are() {
    let mut world = World::old().await;
    world.prepare().await;
    world.done(&["verify"]).await;
    for (change, undo) in [
        ("ALTER ROLE app PASSWORD 'late'", "ALTER ROLE app PASSWORD NULL"),
        ("SELECT lo_create(4711)", "SELECT lo_unlink(4711)"),
    ] {
        // On a slow machine the switch can give up before it looks.
        eventually(change, async || {
            let earlier = world.new().connect("postgres", "app").await.unwrap();
            earlier.simple_query("SET application_name = 'pgcm switch'").await.unwrap();
            let (go, ended) = world.halted_at("pause").await;
            assert!(earlier.simple_query("SELECT").await.is_err(), "it could still set sequences");
            world.old.sql("app", change).await;
            go.send(()).unwrap();
            let (exit, said) = ends("the command", ended).await.unwrap();
            assert!(exit != Exit::Done && world.active().await == Side::Old, "{change}: {said}");
            world.old.sql("app", undo).await;
            if said.contains("have changed since the checks") { Ok(()) } else { Err(said) }
        })
        .await;
    }
    world.cell((Victim::TargetSupervise, Fault::Kill), "fence").await;
    assert_eq!(world.active().await, Side::Old);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_emptied_and_filled_again_just_before_the_fence_gives_no_id_twice() {
    let refill =
        "TRUNCATE staged RESTART IDENTITY; INSERT INTO staged SELECT FROM generate_series(1, 500)";
    assert_eq!(next_id_after_a_switch("", refill).await, "501");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trigger_that_resets_a_sequence_of_the_target_gives_no_id_twice() {
    let trigger = "
        CREATE FUNCTION reset() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM setval('public.staged_id_seq', 1); RETURN NEW; END $$;
        CREATE TRIGGER reset BEFORE UPDATE ON staged FOR EACH ROW EXECUTE FUNCTION reset();
        ALTER TABLE staged ENABLE REPLICA TRIGGER reset";
    assert_eq!(
        next_id_after_a_switch(trigger, "UPDATE staged SET id = 1 WHERE id = 1").await,
        "501"
    );
}

/// The table `staged` has 500 rows and this `schema`. The `change` comes just before the fence.
async fn next_id_after_a_switch(schema: &str, change: &str) -> String {
    let mut world = World::old().await;
    let table = "CREATE TABLE staged (id serial PRIMARY KEY); INSERT INTO staged SELECT FROM generate_series(1, 500)";
    world.old.sql("app", &format!("{table}; {schema}")).await;
    world.done(&["prepare", "--override", "upgrade-triggers"]).await;
    world.start_new().await;
    world.done(&["prepare"]).await;
    world.done(&["verify"]).await;
    // A switch that gives up on a slow machine is tried again.
    eventually("clients have moved", async || {
        let (go, ended) = world.halted_at("pause").await;
        // The target applies it only when the switch waits for that.
        let target = world.new().connect("postgres", "app").await.unwrap();
        target.batch_execute("BEGIN; LOCK staged").await.unwrap();
        world.old.sql("app", change).await;
        let mark = "SELECT token FROM pgcm_upgrade.marker";
        let before = world.old.sql("app", mark).await;
        go.send(()).unwrap();
        let drains = eventually("it drains", async || world.old.sql("app", mark).await != before);
        let _ = tokio::time::timeout(OUTAGE, drains).await;
        drop(target);
        equal(ends("the command", ended).await.unwrap().0, Exit::Done)
    })
    .await;
    world.new().sql("app", "SELECT nextval('staged_id_seq')").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_session_of_the_upgrade_does_not_keep_a_smart_shutdown_from_ending() {
    let mut world = World::old().await;
    world.prepare().await;
    let new = world.new.as_mut().unwrap();
    new.shut_down();
    new.start().await;
    world.done(&["verify"]).await;
}
