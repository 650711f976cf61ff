//! Runs interruptions side by side, and reports those that fail.

use std::{any::Any, fmt::Write as _, panic, sync::Mutex, thread, time::Instant};

use tokio::runtime::{Builder, Runtime};

use crate::{
    aftermath::Timing,
    cell::{self, Passed, Problem},
    limits::Limits,
    matrix::{Cell, Way, Who},
    stage::Stage,
};

/// Stages that run at the same time: they mostly wait. PGCM_LANES sets another number.
const LANES: usize = 3;
/// Without optimisation, the nested futures of an interruption need more than the usual stack.
const STACK: usize = 32 << 20;

pub(crate) struct Failure {
    pub(crate) cell: Cell,
    pub(crate) cause: String,
    pub(crate) logs: String,
}

#[derive(Default)]
pub(crate) struct Results {
    /// Of the interruptions that passed.
    pub(crate) timings: Vec<(Cell, Timing)>,
    pub(crate) failures: Vec<Failure>,
}

impl Results {
    /// # Panics
    /// If an interruption failed: with its name, its cause and how to repeat it, and then with the logs.
    pub(crate) fn assert_passed(&self) {
        let (mut causes, mut logs) = (String::new(), String::new());
        for failure in &self.failures {
            let name = failure.cell.name();
            let _ = writeln!(
                causes,
                "the interruption {name} failed: {}\n\
                 repeat it: PGCM_CELLS={name} make integration BINARIES=interruptions TESTS=whole::",
                failure.cause
            );
            let _ = writeln!(logs, "==== logs of {name}\n{}", failure.logs);
        }
        assert!(self.failures.is_empty(), "{causes}{logs}");
    }
}

/// Runs all `cells`, even if some fail.
pub(crate) fn run(cells: &[Cell]) -> Results {
    let (todo, results) = (Mutex::new(cells.iter()), Mutex::new(Results::default()));
    let next = || todo.lock().unwrap().next().copied();
    let lanes = std::env::var("PGCM_LANES").ok().and_then(|lanes| lanes.parse().ok());
    // The test runner shows the first panic. That must be the one which names the interruption.
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let thread = thread::current();
        println!("{} ends at {place}: {}", thread.name().unwrap_or("?"), text(panic.payload()));
    }));
    thread::scope(|scope| {
        for _ in 0..lanes.unwrap_or(LANES).max(1) {
            let lane = thread::Builder::new().name("a lane".to_owned()).stack_size(STACK);
            let started = lane.spawn_scoped(scope, || {
                let mut lane = Lane::new();
                while let Some(cell) = next() {
                    let outcome = lane.run(cell);
                    let mut results = results.lock().unwrap();
                    match outcome {
                        Ok(timings) => {
                            results.timings.extend(timings.into_iter().map(|it| (cell, it)))
                        }
                        Err(failure) => results.failures.push(*failure),
                    }
                }
            });
            started.expect("a thread");
        }
    });
    panic::set_hook(hook);
    results.into_inner().unwrap()
}

/// A stage with a runtime of its own, so that it cannot delay the relays of another stage.
struct Lane {
    stage: Option<Stage>,
    runtime: Runtime,
}

impl Lane {
    fn new() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        Self { stage: None, runtime }
    }

    fn run(&mut self, cell: Cell) -> Result<Vec<Timing>, Box<Failure>> {
        let (began, mut limits) = (Instant::now(), Limits::of(cell));
        let say = |verdict: &str, words: &str| {
            let took = began.elapsed().as_secs_f64();
            println!("{verdict:8}{took:4.1} s  {}: {words}", cell.name());
        };
        loop {
            match (self.interrupt(cell, limits), limits.doubled()) {
                (Ok(Passed { code, timings }), _) => {
                    say("ok", &code.to_string());
                    // A supervise that starts during a pause adopts it, and resumes PgBouncer when it expires.
                    // That must not happen in a later interruption.
                    if matches!(cell.way, Way::KillAgent(Who::Primary | Who::Target)) {
                        *self = Self::new();
                    }
                    return Ok(timings);
                }
                (Err(Problem::Early(why)), Some(doubled)) => {
                    say("longer", &why);
                    (*self, limits) = (Self::new(), doubled);
                }
                (Err(Problem::Early(cause) | Problem::Wrong(cause)), _) => {
                    say("FAILED", &cause);
                    let logs = self.stage.as_ref().map(Stage::logs).unwrap_or_default();
                    // The next interruption must not fail because of what is left there.
                    *self = Self::new();
                    return Err(Box::new(Failure { cell, cause, logs }));
                }
            }
        }
    }

    /// A wait in vain panics. That ends only this interruption.
    fn interrupt(&mut self, cell: Cell, limits: Limits) -> Result<Passed, Problem> {
        let Self { stage, runtime } = self;
        let work = async {
            let stage = match stage {
                Some(stage) => stage,
                None => stage.insert(Stage::start().await),
            };
            cell::run(cell, limits, stage).await
        };
        panic::catch_unwind(panic::AssertUnwindSafe(|| runtime.block_on(work)))
            .unwrap_or_else(|panic| Err(Problem::Wrong(text(&*panic).to_owned())))
    }
}

fn text(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    owned.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic")
}
