//! Holds single databases: their transactions must end before the other clients are held, or their server is gone.
//!
//! PgBouncer does not tell who has paused a database. So each is written to a file before it is paused, and removed
//! only after it flows again.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use pgcm_system::{
    files::{self, Owner},
    span::millis,
};
use slog::info;
use tokio::time::timeout;

use crate::{
    agent::pause::{Inner, PauseError, PauseStatus, Pauser, book::Claim, detached},
    model::{Component, Verdict},
    pgbouncer::{
        ConsoleError,
        all::{self, Failure},
        by_name,
    },
};

/// How long a restarted proxy has to renew the holds that keep clients from a primary whose lock may have expired.
const FENCE_GRACE: Duration = Duration::from_secs(10);

impl PauseStatus {
    /// A failed component if databases are still held by name although they should flow again.
    pub fn overdue(&self) -> Option<Component> {
        self.overdue_at.filter(|at| *at <= Instant::now())?;
        let words = format!(
            "clients may still wait, because pgcm cannot resume these databases: {}; run RESUME with each name on \
             PgBouncer's console",
            self.databases.join(", ")
        );
        Some(Component::new("pause", Verdict::Failed, words))
    }
}

impl Pauser {
    /// Holds new queries of the `databases` until a resume, or until `expiry` from now. Then waits for their transactions,
    /// at most for `wait`. A database is left alone if somebody else has paused it, or if it has a `min_pool_size` of its own.
    ///
    /// # Errors
    /// [`PauseError::Busy`] after a `wait` that is not zero. After any error the databases may be held.
    pub async fn hold(
        &self,
        claim: &Claim,
        round: u32,
        databases: Vec<String>,
        wait: Duration,
        expiry: Duration,
    ) -> Result<(), PauseError> {
        let (inner, claim, arrived) = (Arc::clone(&self.0), claim.clone(), Instant::now());
        detached(async move {
            let mut resumes = inner.resumes.subscribe();
            let _turn = inner.turn.lock().await;
            inner.admit(&claim, round)?;
            let limit = if wait.is_zero() { inner.options.resume_limit.min(expiry) } else { wait };
            let held = async {
                inner.hold(&databases, Some(arrived + limit), arrived + expiry).await?;
                let held = Vec::from_iter(databases.iter().filter(|it| inner.book().databases.contains_key(*it)).cloned());
                if wait.is_zero() || held.is_empty() {
                    return Ok(());
                }
                inner.status.send_modify(|status| status.draining = Some(claim.attempt.clone()));
                inner.drain(&held, arrived + wait).await
            };
            tokio::select! {
                biased;
                _ = resumes.changed() => Err(PauseError::Superseded),
                held = timeout(limit, held) => held.unwrap_or(Err(PauseError::Busy { blockers: Vec::new() })),
            }
        }).await
    }

    /// Holds the `databases` at once, because the primary is gone, until [`Self::resume_in_outage`] or `expiry` from now.
    ///
    /// # Errors
    /// After any error the databases may be held.
    pub async fn hold_in_outage(
        &self,
        databases: Vec<String>,
        expiry: Duration,
    ) -> Result<(), PauseError> {
        let inner = Arc::clone(&self.0);
        // The task outlasts a caller that is dropped. It must have its turn before that caller can resume.
        let turn = Arc::clone(&inner.turn).lock_owned().await;
        detached(async move {
            let _turn = turn;
            if inner.closing.load(Ordering::Relaxed) {
                return Err(PauseError::Closing);
            }
            let held = inner.hold(&databases, None, Instant::now() + expiry);
            timeout(expiry, held)
                .await
                .unwrap_or(Err(PauseError::Busy { blockers: Vec::new() }))?;
            inner.status.send_if_modified(|status| {
                let begins = !std::mem::replace(&mut status.in_outage, true);
                status.outages += u64::from(begins);
                begins
            });
            Ok(())
        })
        .await
    }

    /// Resumes those of the `databases` that are held by name. If that fails, their expiry does it.
    pub async fn resume_in_outage(&self, databases: &BTreeSet<String>) {
        let _turn = self.0.turn.lock().await;
        let _ = self.0.resume_databases(|name, _| databases.contains(name)).await;
    }

    /// While this file exists, held databases outlast this process, because their server must get no clients.
    pub fn fence_file(&self) -> Option<PathBuf> {
        self.0.fence_file()
    }

    /// Notes that no database is held any more because the primary is gone.
    pub fn end_outage(&self) {
        self.0.status.send_modify(|status| status.in_outage = false);
    }
}

impl Inner {
    /// Records the `databases` until `expiry`, and sends PAUSE for each. `end` limits the wait for their logins.
    async fn hold(
        &self,
        databases: &[String],
        end: Option<Instant>,
        expiry: Instant,
    ) -> Result<(), PauseError> {
        let consoles = &self.options.consoles;
        let known =
            all::each(
                consoles,
                |console| async move { by_name::prepare(&console, databases).await },
            );
        let known = known.await.into_iter().collect::<Result<Vec<_>, _>>().map_err(refusal)?;
        let mut named = self.book().databases.clone();
        let is_foreign = |name: &String| {
            !named.contains_key(name)
                && known.iter().flatten().any(|it| it.name == *name && it.paused)
        };
        // Its pool would fail after the resume. Without a primary it fails anyway.
        let would_fail = |name: &String| {
            end.is_some()
                && known.iter().flatten().any(|it| it.name == *name && it.min_pool_size > 0)
        };
        let ours: BTreeSet<String> = known
            .iter()
            .flatten()
            .map(|it| it.name.clone())
            .filter(|it| !is_foreign(it) && !would_fail(it))
            // PgBouncer does not list an idle database of the entry `*`, but it is still paused.
            .chain(databases.iter().filter(|it| named.contains_key(*it)).cloned())
            .collect();
        let has_new = ours.iter().any(|it| !named.contains_key(it));
        named.extend(ours.iter().map(|name| (name.clone(), expiry)));
        if has_new {
            self.record(named.keys())?;
        }
        self.book().databases = named;
        self.publish();
        let logins = end.map(|end| by_name::Logins { end, ended: &self.ended_logins.count });
        let answers = all::each(consoles, |console| {
            let place = consoles.iter().position(|it| it.socket() == console.socket()).unwrap_or(0);
            let flowing = known[place].iter().filter(|it| !it.paused && ours.contains(&it.name));
            let names: Vec<String> = flowing.map(|it| it.name.clone()).collect();
            async move { by_name::pause(&console, &names, logins).await.map(|()| names) }
        });
        let answers = answers.await;
        let paused: BTreeSet<&str> =
            answers.iter().flatten().flatten().map(String::as_str).collect();
        if !paused.is_empty() {
            info!(self.log, "single databases are paused, their clients wait"; "event" => "pause.database.begin",
                "databases" => Vec::from_iter(paused).join(","),
                "expiry_ms" => millis(expiry.saturating_duration_since(Instant::now())));
        }
        answers.into_iter().try_for_each(|it| it.map(drop)).map_err(refusal)
    }

    /// Waits until the paused `databases` have no open transaction, at most until `end`.
    async fn drain(&self, databases: &[String], end: Instant) -> Result<(), PauseError> {
        let drained = all::each(&self.options.consoles, |console| async move {
            by_name::drain(&console, databases, end).await
        });
        drained.await.into_iter().collect::<Result<(), _>>().map_err(refusal)
    }

    /// Resumes each held database for which `is_over(name, expiry)` is true. Returns their names.
    pub(super) async fn resume_databases(
        &self,
        is_over: impl Fn(&str, Instant) -> bool,
    ) -> Result<Vec<String>, Failure> {
        let mut named = self.book().databases.clone();
        let names = Vec::from_iter(named.keys().filter(|it| is_over(it, named[*it])).cloned());
        if names.is_empty() {
            return Ok(names);
        }
        let (limit, those) = (self.options.resume_limit, &names);
        let resumed = all::each(&self.options.consoles, |console| async move {
            timeout(limit, by_name::resume(&console, those)).await.unwrap_or(Err(all::hangs(limit)))
        });
        resumed.await.into_iter().collect::<Result<(), _>>()?;
        named.retain(|name, _| !names.contains(name));
        // The next process would only resume them once more.
        let _ = self.record(named.keys());
        self.book().databases = named;
        self.publish();
        Ok(names)
    }

    /// Resumes the databases that an earlier process has left held. An operation that still runs holds them again. If
    /// the [fence file](Pauser::fence_file) exists, they stay held for [`FENCE_GRACE`] instead.
    pub(super) async fn recover_named(&self) {
        let _turn = self.turn.lock().await;
        let names: Vec<String> =
            self.options.held_file.as_deref().and_then(files::recall).unwrap_or_default();
        let now = Instant::now();
        let expiry = if self.is_fenced() { now + FENCE_GRACE } else { now };
        self.book().databases.extend(names.into_iter().map(|name| (name, expiry)));
        self.publish();
        // If this fails, their expiry tries again.
        let _ = self.resume_databases(|_, at| at <= now).await;
    }

    /// The held databases whose clients would reach a server that must get none.
    pub(super) fn fenced(&self) -> Vec<String> {
        let mut held = self.book().databases.clone();
        held.retain(|_, deadline| *deadline > Instant::now());
        if self.is_fenced() { held.into_keys().collect() } else { Vec::new() }
    }

    fn is_fenced(&self) -> bool {
        self.fence_file().is_some_and(|file| file.exists())
    }

    fn fence_file(&self) -> Option<PathBuf> {
        self.options.held_file.as_ref().map(|file| file.with_extension("fence"))
    }

    /// Writes the `names` of all held databases to their file.
    fn record<'a>(&self, names: impl Iterator<Item = &'a String>) -> Result<(), PauseError> {
        let file = self.options.held_file.as_deref().ok_or(PauseError::Unrecorded(None))?;
        let text = serde_json::Value::from_iter(names.cloned()).to_string();
        files::replace(file, text, Owner::Writer)
            .map_err(|error| PauseError::Unrecorded(Some(error)))
    }
}

/// The error for a caller whose pause has met this failure of a console.
fn refusal(Failure { socket, error }: Failure) -> PauseError {
    match error {
        ConsoleError::TimedOut { .. } => PauseError::Busy { blockers: Vec::new() },
        source => PauseError::Console { socket, source },
    }
}
