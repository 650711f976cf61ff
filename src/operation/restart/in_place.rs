//! Restarts the primary in place while clients are held.

use crate::{
    model::Operation,
    operation::{
        driver::{
            Table,
            check::Checked,
            pipeline::{Outcome, Step, StepError},
            run::Run,
            steps,
        },
        primary_stop::{self, PrimaryStop, RETRY},
    },
};

/// One attempt to restart the primary.
#[derive(Default)]
pub struct RestartInPlace {
    stop: PrimaryStop,
}

#[tonic::async_trait]
impl Table for RestartInPlace {
    fn operation(&self) -> Operation {
        Operation::RESTART
    }

    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>> {
        let restart = move |checked: &'a Checked, limit| async move {
            let restarted = checked.supervise.peer.restart(run.claim(), true, limit, limit + RETRY);
            restarted.await.map_err(|error| error.to_string())
        };
        vec![
            steps::checks(run, self),
            steps::lock(run, self),
            steps::prepare(run, self),
            self.stop.pause(run, self),
            self.stop.migrate(run, restart),
            self.stop.follow(run),
            steps::resume(run),
            self.stop.unmigrate(run, async { None }),
            self.stop.verify_commits(run),
        ]
    }

    async fn check(&self, run: &Run) -> Result<(), StepError> {
        primary_stop::check_with_time(run, async { run.accept(run.observe(None).await?) }).await
    }

    async fn prepare(&self, run: &Run) -> Result<(), StepError> {
        primary_stop::prepare(run).await
    }

    fn conclude(&self, run: &Run, outcome: &mut Outcome) {
        self.stop.conclude(run, outcome);
    }
}
