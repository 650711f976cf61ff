//! What every operation gets from its caller, and the findings that it collects.

use std::sync::Arc;

use parking_lot::Mutex;
use slog::Logger;
use tokio_util::sync::CancellationToken;

use crate::{
    model::{Attempt, Check, Finding, Quality, ReportedFinding, Severity},
    operation::{
        driver::pipeline::{StepError, StepErrorKind},
        options::OperationOptions,
        progress::{Event, Logged, Progress},
    },
    rpc::PeerOptions,
    store::{
        Store,
        lock::{Acquired, Lock, LockOptions},
    },
    tls::Certificates,
};

/// The options of a command and its connections. Clones share their findings.
#[derive(Clone)]
pub struct Context {
    pub options: OperationOptions,
    pub store: Arc<Store>,
    /// The certificates that identify this process to the agents.
    pub certificates: Arc<Certificates>,
    pub progress: Arc<dyn Progress>,
    /// Ends the current action, and begins the undo. Only its own limits end the undo.
    pub stop: CancellationToken,
    pub log: Logger,
    pub findings: Arc<Mutex<Vec<ReportedFinding>>>,
}

impl Context {
    /// A context that logs its progress, and that nothing stops.
    pub fn new(
        options: OperationOptions,
        store: Arc<Store>,
        certificates: Arc<Certificates>,
        log: Logger,
    ) -> Self {
        let (progress, stop) = (Arc::new(Logged::new(log.clone())), CancellationToken::new());
        Self { options, store, certificates, progress, stop, log, findings: Arc::default() }
    }

    /// A context with the same connections, but other `options` and findings of its own.
    pub fn with(&self, options: OperationOptions) -> Self {
        Self { options, findings: Arc::default(), ..self.clone() }
    }

    /// How to connect to agents.
    pub fn peers(&self) -> PeerOptions {
        let certificates = Arc::clone(&self.certificates);
        PeerOptions { connect_limit: self.options.health_check_timeout, certificates }
    }

    /// The lock at `key`, which is not taken yet.
    pub fn lock_at(&self, key: &'static str, attempt: Attempt) -> Lock {
        let OperationOptions { lock_lease: lease, watch_interval: poll, .. } = self.options;
        let lock = Lock::at(key, Arc::clone(&self.store), attempt, LockOptions { lease, poll });
        lock.borrowing(self.options.lender.clone())
    }

    /// Waits for `lock`, at most `lock_timeout`. Returns whether another holder had it first.
    pub async fn take(&self, lock: &Lock) -> Result<bool, StepError> {
        match lock.acquire(self.options.lock_timeout).await? {
            Acquired::Held { waited, .. } => Ok(waited),
            Acquired::HeldElsewhere(holder) => Err(StepError::locked(&holder)),
        }
    }

    /// Collects `findings` for the report, and applies the operator's overrides to them.
    pub fn add(&self, findings: impl IntoIterator<Item = impl Into<ReportedFinding>>) {
        for mut found in findings.into_iter().map(Into::into) {
            let Finding { check, severity, remedy, .. } = &mut found.finding;
            if *severity == Severity::Refuse && self.overrides(check) {
                found.overridden = true;
                self.progress.report(&Event::Overridden { found: &found });
            } else if *severity == Severity::Refuse && check.is(Quality::UpgradeOverridable) {
                *remedy += &format!("; to accept it, add --override {}", check.name());
            }
            let mut known = self.findings.lock();
            if !known.contains(&found) {
                known.push(found);
            }
        }
    }

    /// Whether the operator has named `check` in `--override`, and may do that.
    pub fn overrides(&self, check: &Check) -> bool {
        // Scripts still use the names that a finding had before.
        let former = match check {
            Check::DirectSessions => &Check::OpenTransactions,
            Check::TargetPgbouncer => &Check::PgbouncerLogin,
            _ => check,
        };
        let is_named = |name: &String| name == check.name() || name == former.name();
        (check.is(Quality::Overridable) || check.is(Quality::UpgradeOverridable))
            && self.options.overrides.iter().any(is_named)
    }

    /// Fails if a collected finding refuses the operation.
    pub fn passed(&self) -> Result<(), StepError> {
        if self.findings.lock().iter().any(ReportedFinding::refuses) {
            Err(self.refused())
        } else {
            Ok(())
        }
    }

    /// Notes a `finding` that refuses, and returns the error for it.
    pub fn refusal(&self, finding: Finding) -> StepError {
        self.add([finding]);
        self.refused()
    }

    /// The error that names all findings that refuse.
    pub(super) fn refused(&self) -> StepError {
        let findings = self.findings.lock();
        let refusing = findings.iter().filter(|found| found.refuses());
        let names = refusing.map(|found| format!("{} ({})", found.finding.check.name(), found.by));
        StepError::new(
            StepErrorKind::Refused,
            format!("refused by {}", Vec::from_iter(names).join(", ")),
        )
    }
}
