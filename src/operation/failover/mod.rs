//! The planned failover (switchover): pauses clients, moves the primary, resumes clients.

mod request;
mod verify;

use std::sync::atomic::AtomicBool;

use tokio::time::{sleep, timeout};

use crate::{
    model::{Check, Finding, Operation, Severity, Stage},
    operation::{
        context::Context,
        driver::{
            self, Table,
            check::{MOMENT, ROLES_SETTLE, is_missing},
            observe::Observed,
            pipeline::{Outcome, Step, StepError},
            report::Report,
            run::Run,
            steps::{self, SLACK},
        },
        primary_stop::{self, PrimaryStop},
    },
};

/// Moves the primary to the target in the options, or else to the synchronous standby.
pub async fn run(context: &Context) -> Report {
    driver::run(context, Failover::default).await.0
}

/// One attempt to move the primary.
#[derive(Default)]
pub struct Failover {
    stop: PrimaryStop,
    /// The call that moves the primary, until its answer is heard.
    call: tokio::sync::Mutex<Option<request::MoveCall>>,
    /// The cluster manager no longer has pgcm's request to move the primary.
    is_withdrawn: AtomicBool,
    /// The old primary's node stops after the move. If the attempt waited for it to follow, a load balancer would send it
    /// readers meanwhile.
    is_leaving: bool,
}

impl Failover {
    /// An attempt after which the old primary's node stops.
    pub(super) fn before_stop() -> Self {
        Self { is_leaving: true, ..Self::default() }
    }

    /// The steps of a planned failover, with the checks and the preparation of `table`.
    ///
    /// The undo withdraws the request and waits for a primary, then resumes clients, then removes what is left of the request
    /// and the lock. On success, `resume` and `unmigrate` do the same, so they need no undo. After `unmigrate` the attempt
    /// only waits for the old primary.
    pub(super) fn steps_of<'a>(&'a self, run: &'a Run, table: &'a dyn Table) -> Vec<Step<'a>> {
        let verify_limit = run.options.verify_timeout + run.options.health_check_timeout + SLACK;
        vec![
            steps::checks(run, table),
            steps::lock(run, table).before_undo(self.withdraw_finally(run)),
            steps::prepare(run, table),
            self.stop.pause(run, table),
            self.stop
                .migrate(run, |checked, limit| self.send(run, checked, limit))
                .before_undo(self.withdraw_if_unconfirmed(run)),
            self.stop.follow(run),
            steps::resume(run),
            self.stop.unmigrate(run, self.withdraw_after_move(run)),
            Step::new(Stage::Verify.name(), verify_limit, self.verify(run)),
        ]
    }
}

#[tonic::async_trait]
impl Table for Failover {
    fn operation(&self) -> Operation {
        Operation::FAILOVER
    }

    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>> {
        self.steps_of(run, self)
    }

    async fn check(&self, run: &Run) -> Result<(), StepError> {
        primary_stop::check_with_time(run, async {
            let mut observed = run.observe(None).await?;
            // The standby that the view calls synchronous has lost that role since.
            let is_outdated =
                |it: &Finding| it.check == Check::Target && it.severity == Severity::Warn;
            if run.options.target.is_none()
                && observed.findings.iter().any(|it| is_outdated(&it.finding))
            {
                observed = timeout(ROLES_SETTLE, with_new_successor(run)).await.unwrap_or(observed);
            }
            run.accept(observed)
        })
        .await
    }

    async fn prepare(&self, run: &Run) -> Result<(), StepError> {
        primary_stop::prepare(run).await
    }

    fn conclude(&self, run: &Run, outcome: &mut Outcome) {
        self.stop.conclude(run, outcome);
    }
}

/// Repeats the checks until the view names the standby that is synchronous now. Making the old one synchronous again
/// would hold clients longer.
async fn with_new_successor(run: &Run) -> Observed {
    loop {
        sleep(MOMENT).await;
        if let Ok(observed) = run.observe_once(None).await
            && observed.target.is_some()
            && !observed
                .findings
                .iter()
                .any(|it| it.finding.check == Check::Target || is_missing(it))
        {
            return observed;
        }
    }
}
