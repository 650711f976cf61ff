//! A major upgrade: a converted copy follows by logical replication, and clients change sides while they are held.
//!
//! The commands decide, and write the state to etcd. The supervises of both clusters carry it out, so a command may die at
//! any moment. Start with [`switch`], the table of steps.

pub mod check;
mod convert;
mod copy;
pub mod end;
mod follow;
mod hba;
pub mod login;
pub mod machine;
mod pg_upgrade_log;
pub mod prepare;
mod publish;
mod rehearsal;
pub mod repair;
pub mod rollout;
mod scratch;
mod settings;
pub mod switch;
pub mod verify;

use std::{ops::Deref, time::Duration};

use pgcm_postgres::upgrade::{SWITCH, Sql, SqlError};
use pgcm_system::{error::chain, poll::Poller, user::Identity};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    exit::Exit,
    manager::setup::USER,
    model::{Attempt, Check, ClusterView, Operation, Quality, ReportedFinding, upgrade::Upgrade},
    operation::{
        context::Context,
        driver::{
            pipeline::{Leftover, StepError, StepErrorKind, StepReport},
            report::{AFTERWARDS, Earlier, Report},
        },
        upgrade::login::{COMMAND, Login},
    },
    store::{Swap, upgrade::Stored},
};

/// Time limit for a statement that reads all objects of a database.
const CATALOGUE: Duration = Duration::from_secs(300);

/// What all commands of an upgrade need.
pub struct Upgrader {
    pub context: Context,
    pub login: Login,
    /// Shows the operator one line about the progress of long work.
    pub tell: fn(&str),
}

impl Deref for Upgrader {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

/// The result of a `pgcm upgrade` command.
#[derive(Debug, Clone, Serialize)]
pub struct UpgradeResult {
    #[serde(skip)]
    pub exit: Exit,
    pub exit_code: u8,
    /// What was done, or why not.
    pub message: String,
    /// What to do next.
    pub hint: String,
    pub findings: Vec<ReportedFinding>,
    pub leftovers: Vec<Leftover>,
    pub clients_held_ms: Option<u64>,
    pub steps: Vec<StepReport>,
    /// Attempts before the last one. They may have held clients too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Earlier>,
    /// What `start`, `finish` or `abort` has shown before it began.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plan: Vec<String>,
}

impl From<SqlError> for StepError {
    fn from(error: SqlError) -> Self {
        Self::unanswered(error)
    }
}

/// Whether `--override` may name this check.
pub fn is_overridable(check: &Check) -> bool {
    check.is(Quality::UpgradeOverridable) || check.is(Quality::Overridable)
}

/// The `stored` state of the upgrade that began with `known`. Fails if that has ended.
fn still_running(stored: &Stored, known: &Upgrade) -> Result<Upgrade, StepError> {
    let is_it = |it: &Upgrade| it.started_at == known.started_at && !it.has_ended();
    stored.upgrade.clone().filter(is_it).ok_or_else(|| StepError::failed("the upgrade has ended"))
}

impl Upgrader {
    /// A result with the findings so far.
    fn outcome(&self, exit: Exit, message: String, hint: &str) -> UpgradeResult {
        UpgradeResult {
            exit,
            exit_code: exit as u8,
            message,
            hint: hint.to_owned(),
            findings: self.findings.lock().clone(),
            leftovers: Vec::new(),
            clients_held_ms: None,
            steps: Vec::new(),
            earlier: Vec::new(),
            plan: Vec::new(),
        }
    }

    /// Notes that the state of the upgrade refuses the command, and returns the error for that.
    fn refuse(&self, message: impl AsRef<str>, remedy: &str) -> StepError {
        self.refusal(Check::UpgradeState.refuse(message, remedy))
    }

    /// The result of a command, also if it has stopped with an error.
    fn ended(&self, result: Result<UpgradeResult, StepError>) -> UpgradeResult {
        result.unwrap_or_else(|StepError { kind, reason }| match kind {
            // The findings say why.
            StepErrorKind::Refused => self.outcome(Exit::Refused, "checks failed".to_owned(), ""),
            _ => self.outcome(kind.exit(), reason, ""),
        })
    }

    /// The result of an operation that has held clients. `done` is its message and its hint if it has not stopped.
    fn reported(&self, report: Report, done: (String, &str)) -> UpgradeResult {
        let outcome = match report.stopped {
            None => self.outcome(report.exit, done.0, done.1),
            Some(_) if report.exit == Exit::Refused => self.ended(Err(self.refused())),
            Some(stop) if stop.step == AFTERWARDS => self.outcome(report.exit, stop.reason, ""),
            Some(stop) => {
                let words = format!("stopped at {}: {}", stop.step, stop.reason);
                self.outcome(
                    report.exit,
                    words,
                    "`pgcm upgrade status` shows which cluster clients use",
                )
            }
        };
        let Report { leftovers, clients_held_ms, steps, earlier, .. } = report;
        UpgradeResult { leftovers, clients_held_ms, steps, earlier, ..outcome }
    }

    /// A session in a `database` on the primary of `view`, with time to read all its objects.
    async fn on_primary(&self, view: &ClusterView, database: &str) -> Result<Sql, StepError> {
        let mut sql = self.login.open(&self.login.primary(view), database, COMMAND).await?;
        sql.allow(CATALOGUE).await?;
        Ok(sql)
    }

    /// A session that may change a `database` of the passive cluster, whose view is `passive`. A switch ends the session before it
    /// opens that cluster, so it never meets clients.
    async fn on_passive(
        &self,
        upgrade: &Upgrade,
        passive: &ClusterView,
        database: &str,
    ) -> Result<Sql, StepError> {
        let sql = self.login.open(&self.login.primary(passive), database, SWITCH).await?;
        if still_running(&self.store.upgrade().await?, upgrade)?.switches != upgrade.switches {
            return Err(StepError::failed("clients have changed sides meanwhile"));
        }
        Ok(sql)
    }

    /// From now on this process has only the rights of the user of Postgres, whom it returns.
    fn become_postgres() -> Result<Identity, StepError> {
        let user = Identity::of(USER).map_err(StepError::failed_with)?;
        user.take_on().map_err(|error| {
            StepError::failed(format!("run this as root or as {USER}: {error}"))
        })?;
        Ok(user)
    }

    /// Runs `work`, and fails if a signal comes first.
    async fn until_signal<T>(
        &self,
        work: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        self.stop
            .run_until_cancelled(work)
            .await
            .unwrap_or_else(|| Err(StepError::failed("it was asked to stop")))
    }

    /// Runs `work` under the lock at `key`.
    async fn holding<T>(
        &self,
        key: &'static str,
        work: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        let lock = self.lock_at(
            key,
            Attempt::new(&self.options.holder, Operation::UPGRADE_SWITCH.purpose, "lock"),
        );
        self.take(&lock).await?;
        let result = work.await;
        // Otherwise it expires.
        let _ = lock.release().await;
        result
    }

    /// Changes the state of the upgrade that began with `known`, unless that has ended. Returns the new state.
    async fn update(
        &self,
        known: &Upgrade,
        change: impl Fn(&mut Upgrade),
    ) -> Result<Upgrade, StepError> {
        for _ in 0..5 {
            let stored = self.store.upgrade().await?;
            let mut upgrade = still_running(&stored, known)?;
            change(&mut upgrade);
            if let Swap::Done(_) =
                self.store.put_upgrade(&stored, &upgrade, upgrade.has_ended()).await?
            {
                return Ok(upgrade);
            }
        }
        Err(StepError::failed("the state of the upgrade keeps changing"))
    }

    /// Reads the upgrade's state each `interval` until `missing` returns `None`. After `limit`, its text is the error.
    async fn until(
        &self,
        (interval, limit): (Duration, Duration),
        mut missing: impl FnMut(&Stored) -> Option<String>,
    ) -> Result<Stored, StepError> {
        let poller = Poller::new(limit, interval);
        loop {
            let words = match self.store.upgrade().await {
                Ok(stored) => match missing(&stored) {
                    None => return Ok(stored),
                    Some(words) => words,
                },
                Err(error) => chain(&error).to_string(),
            };
            if !poller.again().await {
                return Err(StepError::failed(words));
            }
        }
    }
}

/// Says how far long work is, but not too often.
struct Estimate {
    began: Instant,
    told_at: Instant,
}

impl Estimate {
    const INTERVAL: Duration = Duration::from_secs(5);

    fn new() -> Self {
        Self { began: Instant::now(), told_at: Instant::now() }
    }

    /// Whether it is time for the next line about the progress.
    fn is_due(&mut self) -> bool {
        let is_due = self.told_at.elapsed() >= Self::INTERVAL;
        if is_due {
            self.told_at = Instant::now();
        }
        is_due
    }

    /// The progress and the estimated rest as text, such as `30 of 90 MB, about 2m left`.
    fn words(&self, done_bytes: u64, all_bytes: u64) -> String {
        let rest = u128::from(all_bytes.saturating_sub(done_bytes))
            * u128::from(self.began.elapsed().as_secs());
        let seconds = rest.checked_div(done_bytes.into()).and_then(|it| it.try_into().ok());
        format!("{} of {} MB{}", done_bytes >> 20, all_bytes >> 20, left(seconds))
    }
}

/// The end of a sentence about work that takes so many more `seconds`, if that is known.
pub fn left(seconds: Option<u64>) -> String {
    let rounded = |seconds: u64| if seconds < 120 { seconds.max(1) } else { seconds / 60 * 60 };
    let words = |it| {
        format!(", about {} left", humantime::format_duration(Duration::from_secs(rounded(it))))
    };
    seconds.map(words).unwrap_or_default()
}
