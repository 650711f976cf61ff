//! Holds clients while the cluster manager stops the primary, because somebody has asked it to.
//!
//! That stop comes in any case, so no check and no veto can refuse it.

use std::time::Duration;

use crate::{
    model::{Operation, Primary, Stage},
    operation::{
        driver::{
            Table,
            pipeline::{Outcome, Step, StepError, StepErrorKind},
            run::Run,
            steps::{self, SLACK},
        },
        hand_over::has_left,
        primary_stop::{self, PrimaryStop},
    },
};

/// A stop of the primary that its cluster manager delays for pgcm.
#[tonic::async_trait]
pub trait PendingStop: Send + Sync {
    /// Lets the stop begin, and returns the primary once there is one again. The error says why there is none within `limit`.
    async fn release_and_wait(&self, limit: Duration) -> Result<Primary, String>;
}

/// One attempt to hold clients during a [`PendingStop`].
pub struct ManagerStop<'p> {
    /// The node whose Postgres stops.
    node: &'p str,
    pending: &'p dyn PendingStop,
    stop: PrimaryStop,
}

impl<'p> ManagerStop<'p> {
    pub fn new(node: &'p str, pending: &'p dyn PendingStop) -> Self {
        Self { node, pending, stop: PrimaryStop::default() }
    }
}

#[tonic::async_trait]
impl Table for ManagerStop<'_> {
    fn operation(&self) -> Operation {
        Operation::MANAGER_STOP
    }

    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>> {
        let limit = 2 * run.options.health_check_timeout + SLACK;
        vec![
            Step::new(Stage::Checks.name(), limit, self.check(run))
                .on_timeout(StepErrorKind::Unanswered),
            steps::lock(run, self),
            steps::prepare(run, self),
            self.stop.pause(run, self),
            self.stop.migrate(run, |_, limit| self.pending.release_and_wait(limit)),
            self.stop.follow(run),
            steps::resume(run),
            self.stop.unmigrate(run, async { None }),
            self.stop.verify_commits(run),
        ]
    }

    async fn check(&self, run: &Run) -> Result<(), StepError> {
        let mut observed = run.find_agents().await?;
        observed.findings.extend(has_left(self.node, &observed));
        run.accept(observed)
    }

    async fn prepare(&self, run: &Run) -> Result<(), StepError> {
        // Without a checkpoint, clients only wait longer.
        primary_stop::prepare(run).await.or(Ok(()))
    }

    fn conclude(&self, run: &Run, outcome: &mut Outcome) {
        self.stop.conclude(run, outcome);
    }
}
