//! A major upgrade: a converted copy follows by logical replication, and clients change sides while they are held.
//!
//! The commands decide, and write the state to etcd. The supervises of both clusters carry it out, so a command may die at
//! any moment. Start with [`switch`], the table of steps.

pub mod check;
mod convert;
pub mod end;
pub mod login;
pub mod machine;
pub mod prepare;
mod settings;
pub mod switch;
pub mod verify;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::upgrade::SqlError;
use pgcm_system::error::chain;
use serde::Serialize;
use slog::Logger;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    exit::Exit,
    model::{Attempt, Check, Finding, Found, Quality, Severity, upgrade::Upgrade},
    operation::{
        failover::FailoverOptions,
        pipeline::{Leftover, StepError, StepErrorKind, StepReport},
        progress::Progress,
        upgrade::login::Login,
    },
    rpc::PeerOptions,
    store::{
        Store, StoreError, Swap,
        lock::{Acquired, Lock, LockError, LockOptions},
        upgrade::Stored,
    },
};

/// The purpose of an upgrade's attempts.
const PURPOSE: &str = "upgrade";

/// What all commands of an upgrade need.
pub struct Upgrader {
    /// The limits, and the checks that the operator overrides.
    pub options: FailoverOptions,
    pub store: Arc<Store>,
    pub peers: PeerOptions,
    pub login: Login,
    pub progress: Arc<dyn Progress>,
    /// Gets one line about long work.
    pub tell: fn(&str),
    pub stop: CancellationToken,
    pub log: Logger,
    /// What the command has found so far.
    pub findings: Mutex<Vec<Found>>,
}

/// The result of a command.
#[derive(Debug, Clone, Serialize)]
pub struct Outcome {
    #[serde(skip)]
    pub exit: Exit,
    pub exit_code: u8,
    /// What was done, or why not.
    pub message: String,
    /// What to do next.
    pub hint: String,
    pub findings: Vec<Found>,
    pub leftovers: Vec<Leftover>,
    pub clients_held_ms: Option<u64>,
    pub steps: Vec<StepReport>,
}

impl From<SqlError> for StepError {
    fn from(error: SqlError) -> Self {
        Self::unanswered(error)
    }
}

impl From<StoreError> for StepError {
    fn from(error: StoreError) -> Self {
        Self::unanswered(error)
    }
}

impl From<LockError> for StepError {
    fn from(error: LockError) -> Self {
        Self::unanswered(error)
    }
}

fn failed(error: impl std::error::Error) -> StepError {
    StepError::failed(chain(&error).to_string())
}

fn exit_of(kind: StepErrorKind) -> Exit {
    match kind {
        StepErrorKind::Unanswered => Exit::Unreachable,
        StepErrorKind::Refused => Exit::Refused,
        StepErrorKind::Locked => Exit::Locked,
        StepErrorKind::Busy | StepErrorKind::Outdated | StepErrorKind::Failed => Exit::PutBack,
    }
}

/// Whether `--override` may name this check.
pub fn is_overridable(check: &Check) -> bool {
    check.is(Quality::Waivable) || check.is(Quality::Overridable)
}

impl Upgrader {
    fn outcome(&self, exit: Exit, message: String, hint: &str) -> Outcome {
        Outcome {
            exit,
            exit_code: exit as u8,
            message,
            hint: hint.to_owned(),
            findings: self.findings.lock().clone(),
            leftovers: Vec::new(),
            clients_held_ms: None,
            steps: Vec::new(),
        }
    }

    fn ended(&self, result: Result<Outcome, StepError>) -> Outcome {
        result.unwrap_or_else(|error| self.outcome(exit_of(error.kind), error.reason, ""))
    }

    async fn until_signal<T>(
        &self,
        work: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        let stop = self.stop.clone();
        tokio::select! {
            biased;
            () = stop.cancelled() => Err(StepError::failed("it was asked to stop")),
            ended = work => ended,
        }
    }

    fn add(&self, findings: impl IntoIterator<Item = impl Into<Found>>) {
        let judged = findings.into_iter().map(Into::into).map(|mut found: Found| {
            let Finding { check, severity, remedy, .. } = &mut found.finding;
            let is_named = self.options.overrides.iter().any(|it| it == check.name());
            found.overridden = *severity == Severity::Refuse && is_named && is_overridable(check);
            if *severity == Severity::Refuse && !is_named && check.is(Quality::Waivable) {
                *remedy += &format!("; to accept it, add --override {}", check.name());
            }
            found
        });
        self.findings.lock().extend(judged);
    }

    /// Fails if a finding refuses.
    fn passed(&self) -> Result<(), StepError> {
        match self.findings.lock().iter().any(Found::refuses) {
            true => Err(StepError::new(StepErrorKind::Refused, "checks failed")),
            false => Ok(()),
        }
    }

    fn refusal(&self, finding: Finding) -> StepError {
        self.add([finding]);
        StepError::new(StepErrorKind::Refused, "checks failed")
    }

    /// The lock at `key`, which is not taken yet.
    fn lock(&self, key: &'static str, attempt: Attempt) -> Lock {
        let options =
            LockOptions { lease: self.options.lock_lease, poll: self.options.watch_interval };
        Lock::at(key, self.store.clone(), attempt, options).borrowing(self.options.lender.clone())
    }

    async fn take(&self, lock: &Lock) -> Result<(), StepError> {
        match lock.acquire(self.options.lock_timeout).await? {
            Acquired::Held { .. } => Ok(()),
            Acquired::HeldElsewhere(Attempt { holder, purpose, started_at, .. }) => {
                let words = format!("{holder} holds the lock for `{purpose}` since {started_at}");
                Err(StepError::new(StepErrorKind::Locked, words))
            }
        }
    }

    /// Runs `work` under the lock at `key`.
    async fn holding<T>(
        &self,
        key: &'static str,
        work: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        let lock = self.lock(key, Attempt::new(&self.options.holder, PURPOSE, "lock"));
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
            let is_it = |it: &Upgrade| it.started_at == known.started_at && !it.has_ended();
            let mut upgrade = stored
                .upgrade
                .clone()
                .filter(is_it)
                .ok_or_else(|| StepError::failed("the upgrade has ended"))?;
            change(&mut upgrade);
            if let Swap::Done(_) =
                self.store.put_upgrade(&stored, &upgrade, upgrade.has_ended()).await?
            {
                return Ok(upgrade);
            }
        }
        Err(StepError::failed("the state of the upgrade keeps changing"))
    }

    /// Reads etcd each `interval` until nothing is `missing`. After `limit`, that is the error.
    async fn until(
        &self,
        (interval, limit): (Duration, Duration),
        mut missing: impl FnMut(&Stored) -> Option<String>,
    ) -> Result<Stored, StepError> {
        let until = Instant::now() + limit;
        loop {
            let words = match self.store.upgrade().await {
                Ok(stored) => match missing(&stored) {
                    None => return Ok(stored),
                    Some(words) => words,
                },
                Err(error) => chain(&error).to_string(),
            };
            if Instant::now() >= until {
                return Err(StepError::failed(words));
            }
            sleep(interval).await;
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

    fn is_due(&mut self) -> bool {
        let is_due = self.told_at.elapsed() >= Self::INTERVAL;
        if is_due {
            self.told_at = Instant::now();
        }
        is_due
    }

    /// Such as `30 of 90 MB, about 2m left`.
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
