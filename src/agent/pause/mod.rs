//! Pauses and resumes the PgBouncers of this machine, and never leaves them paused.
//!
//! What a failover does while they are paused is in the table of [`crate::operation::failover`].

pub mod activity;
pub mod book;
mod error;
pub mod expiry;
mod named;
mod overrides;
pub mod recover;
mod rush;
mod status;

use std::{
    path::PathBuf,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::maybe_done;
use parking_lot::{Mutex, MutexGuard};
use pgcm_system::{error::chain, span::millis};
use slog::{Logger, info, warn};
use tokio::sync::{Notify, watch};

pub use self::{error::PauseError, status::PauseStatus};
use crate::{
    agent::{
        gate::SharedGate,
        pause::book::{Claim, PauseBook},
    },
    pgbouncer::{
        Console, ConsoleError,
        all::{self, Failure},
        shown::Blocker,
    },
};

/// Limit for the search for blocking transactions, while clients still wait.
const BLOCKERS_LIMIT: Duration = Duration::from_millis(500);

/// A PgBouncer that does not resume its single databases delays the resume of the others by this much.
const HEAD_START: Duration = Duration::from_millis(250);

/// How long a pause waits for PgBouncer's logins to Postgres. A login that PAUSE ends causes errors, so a busy machine
/// gets time. But a login to a silent machine lasts for seconds, while other PgBouncers' clients wait.
pub const LOGIN_LIMIT: Duration = Duration::from_millis(250);

/// Settings of a [`Pauser`].
#[derive(Debug, Clone)]
pub struct PauserOptions {
    /// One console for each PgBouncer process. At least one.
    pub consoles: Vec<Console>,
    /// How long a pause first waits for PgBouncer's logins to Postgres. See [`LOGIN_LIMIT`].
    pub login_limit: Duration,
    /// Limit for each try to resume, and to check that traffic flows, for all processes together.
    pub resume_limit: Duration,
    /// Limit for a pause that was found at start. Its deadline was written by the clock of another machine.
    pub adopt_ceiling: Duration,
    /// The file that lists the databases held with `PAUSE <db>`, so that the next process resumes them if this one is
    /// killed. `None`: no database can be held in that way.
    pub held_file: Option<PathBuf>,
}

/// One of several tries of a failover to pause clients. The default is the only or last try.
#[derive(Debug, Clone, Default)]
pub struct Try {
    /// The number of this try if others may follow, or else 0.
    pub round: u32,
    /// Databases whose session pools and replication clients may keep their connections. `*` stands for all.
    pub disconnectable: Vec<String>,
}

/// Pauses and resumes every PgBouncer of this machine. Cheap to clone.
///
/// Calls run one after the other. A call runs to its end even if its caller disconnects.
#[derive(Clone)]
pub struct Pauser(Arc<Inner>);

/// What the clones of a [`Pauser`] and its tasks share.
struct Inner {
    options: PauserOptions,
    gate: SharedGate,
    book: Mutex<PauseBook>,
    /// Wakes the task that ends expired pauses.
    book_changes: Notify,
    /// Locked while PAUSE or RESUME commands run, so that calls take turns.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The agent is about to stop.
    closing: AtomicBool,
    /// PgBouncer did not run when the agent started, so the first resume ends no pause.
    was_absent: AtomicBool,
    /// Counts resume requests. A pause that is not complete gives up when this changes.
    resumes: watch::Sender<u64>,
    status: watch::Sender<PauseStatus>,
    served: watch::Sender<rush::Served>,
    ended_logins: rush::EndedLogins,
    /// The last moment at which a pause or a RELOAD may have ended a login to Postgres.
    login_ended_at: Mutex<Option<Instant>>,
    log: Logger,
}

impl Pauser {
    /// Starts the tasks that end expired pauses and follow their clients, so call this inside a runtime.
    pub fn new(options: PauserOptions, gate: SharedGate, log: Logger) -> Self {
        let inner = Arc::new(Inner {
            options,
            gate,
            book: Mutex::default(),
            book_changes: Notify::new(),
            turn: Arc::default(),
            closing: AtomicBool::new(false),
            was_absent: AtomicBool::new(false),
            resumes: watch::Sender::new(0),
            status: watch::Sender::default(),
            served: watch::Sender::default(),
            ended_logins: rush::EndedLogins::default(),
            login_ended_at: Mutex::default(),
            log,
        });
        tokio::spawn(expiry::run(Arc::clone(&inner)));
        tokio::spawn(rush::run(Arc::clone(&inner)));
        tokio::spawn(overrides::run(Arc::clone(&inner)));
        Self(inner)
    }

    /// The longest time for a pause that this agent found at start or joined, without a limit from the failover.
    pub fn ceiling(&self) -> Duration {
        self.0.options.adopt_ceiling
    }

    /// A RELOAD through these consoles keeps the settings that a pause has replaced.
    pub fn consoles(&self) -> &[Console] {
        &self.0.options.consoles
    }

    /// The owner of the current pause.
    pub fn claim(&self) -> Option<Claim> {
        self.0.book().claim().cloned()
    }

    /// The current state and the counters.
    pub fn status(&self) -> watch::Receiver<PauseStatus> {
        self.0.status.subscribe()
    }

    /// Holds new queries at every PgBouncer of this machine until [`Self::resume`], or until `expiry` at the
    /// latest. Returns how many processes were confirmed to be paused.
    ///
    /// `timeout` bounds the wait for open transactions. `expiry` counts from this call.
    ///
    /// # Errors
    /// [`PauseError::Busy`] if transactions take longer than `timeout`, [`PauseError::Ended`] after a resume
    /// of the same claim. After any error except [`PauseError::Stuck`] and [`PauseError::Taken`] traffic
    /// flows.
    pub async fn pause(
        &self,
        claim: &Claim,
        timeout: Duration,
        expiry: Duration,
    ) -> Result<u32, PauseError> {
        self.try_pause(claim, Try::default(), timeout, expiry).await
    }

    /// Pauses as [`Self::pause`] does. If another try may follow `this`, databases that are held by name stay held
    /// after an error.
    pub async fn try_pause(
        &self,
        claim: &Claim,
        this: Try,
        timeout: Duration,
        expiry: Duration,
    ) -> Result<u32, PauseError> {
        let (inner, claim) = (Arc::clone(&self.0), claim.clone());
        detached(async move { inner.pause(&claim, &this, timeout, expiry).await }).await
    }

    /// Resumes every PgBouncer, checks that traffic flows, and cancels the expiry. Idempotent.
    ///
    /// A pause that is not complete yet gives up immediately.
    ///
    /// # Errors
    /// [`PauseError::Stuck`] if a process was not confirmed to be running within the limit. The expiry stays
    /// armed, and is due immediately.
    pub async fn resume(&self, claim: &Claim) -> Result<(), PauseError> {
        self.give_up(claim, 0, Vec::new()).await
    }

    /// Lets the pause of `claim` expire now. Unlike [`Self::resume`], that works after a newer failover has begun, so the
    /// caller must know that this one holds no clients.
    pub fn cut_short(&self, claim: &Claim) {
        self.0.book().cut_short(claim, Instant::now());
        self.0.publish();
    }

    /// Resumes clients after the try `round`, except those of the databases `kept`. Later tries may follow, unless
    /// `round` is 0.
    pub async fn give_up(
        &self,
        claim: &Claim,
        round: u32,
        kept: Vec<String>,
    ) -> Result<(), PauseError> {
        let (inner, claim) = (Arc::clone(&self.0), claim.clone());
        detached(async move { inner.resume(&claim, round, &kept).await }).await
    }

    /// Accepts no new pause. Returns once the current pause, if any, has ended.
    pub async fn drain(&self) {
        self.0.closing.store(true, Ordering::Relaxed);
        drop(self.0.turn.lock().await);
        let _ = self.status().wait_for(|status| !status.paused).await;
    }

    /// Server connections that are in use now, as far as the consoles answer.
    pub async fn blockers(&self) -> Vec<Blocker> {
        all::blockers(&self.0.options.consoles, BLOCKERS_LIMIT).await
    }
}

/// Runs `call` in a task, so that commands that were begun are completed even if the caller is dropped.
async fn detached<T: Send + 'static>(
    call: impl Future<Output = Result<T, PauseError>> + Send + 'static,
) -> Result<T, PauseError> {
    tokio::spawn(call).await.unwrap_or(Err(PauseError::Stopping))
}

impl Inner {
    /// The work of [`Pauser::try_pause`].
    async fn pause(
        &self,
        claim: &Claim,
        this: &Try,
        timeout: Duration,
        expiry: Duration,
    ) -> Result<u32, PauseError> {
        if timeout.is_zero() || expiry <= timeout {
            return Err(PauseError::Limits { reason: "0 < timeout < expiry must hold" });
        }
        let arrived = Instant::now();
        let mut resumes = self.resumes.subscribe();
        let _turn = self.turn.lock().await;
        self.admit(claim, this.round)?;
        if resumes.has_changed().unwrap_or(true) {
            return Err(PauseError::Superseded);
        }
        // The expiry is armed before PAUSE is sent. From here on traffic always resumes.
        self.book().begin(claim, arrived, expiry)?;
        self.was_absent.store(false, Ordering::Relaxed);
        self.publish();
        let login_limit = (this.round == 0).then_some(self.options.login_limit);
        let options = all::PauseOptions {
            limit: timeout,
            login_limit,
            disconnectable: &this.disconnectable,
            ended_logins: &self.ended_logins.count,
        };
        let answers = tokio::select! {
            // Nobody may believe that clients are still held.
            biased;
            _ = resumes.changed() => return self.undo(this, PauseError::Superseded).await,
            answers = all::pause(&self.options.consoles, options) => answers,
        };
        let paused = u32::try_from(answers.len()).unwrap_or(u32::MAX);
        let failure = answers.into_iter().filter_map(Result::err).min_by_key(|failure| {
            // An unreachable process explains more than a busy one.
            matches!(failure.error, ConsoleError::TimedOut { .. })
        });
        let Some(failure) = failure else {
            self.status.send_modify(|status| status.pauses += 1);
            info!(self.log, "PgBouncer is paused, clients wait"; "event" => "pause.begin",
                "attempt" => &claim.attempt, "processes" => paused,
                "took_ms" => millis(arrived.elapsed()), "expiry_ms" => millis(expiry));
            return Ok(paused);
        };
        let error = match failure.error {
            // The caller has looked already, and a busy machine may be faster next time.
            ConsoleError::TimedOut { .. } if this.round > 0 => {
                PauseError::Busy { blockers: Vec::new() }
            }
            ConsoleError::TimedOut { command: "PAUSE", .. } => PauseError::Busy {
                blockers: all::blockers(&self.options.consoles, BLOCKERS_LIMIT).await,
            },
            source => PauseError::Console { socket: failure.socket, source },
        };
        self.undo(this, error).await
    }

    /// Fails if the agent is stopping, or if `claim` has lost the lock or ended its try number `round`.
    fn admit(&self, claim: &Claim, round: u32) -> Result<(), PauseError> {
        if self.closing.load(Ordering::Relaxed) {
            return Err(PauseError::Closing);
        }
        self.gate.lock().admit(claim.token).map_err(PauseError::Stale)?;
        self.book().admit(claim, round).inspect(|()| self.ended_logins.count_for(claim.token))
    }

    /// Resumes everything after a pause that failed with `error`.
    async fn undo(&self, this: &Try, error: PauseError) -> Result<u32, PauseError> {
        let mut kept = Vec::new();
        if this.round > 0 && matches!(error, PauseError::Busy { .. } | PauseError::Superseded) {
            kept.extend(self.book().databases.keys().cloned());
        } else {
            self.status.send_modify(|status| status.failures += 1);
            warn!(self.log, "the pause failed, resuming clients"; "event" => "pause.begin.fail",
                "error" => %chain(&error));
        }
        match self.resume_except(&kept).await {
            Ok(()) => Err(error),
            Err(failure) => {
                self.abandon();
                // An unreachable process holds no clients. The first error explains more.
                match error {
                    PauseError::Console { ref socket, source: ConsoleError::NotThere { .. } }
                        if *socket == failure.socket =>
                    {
                        Err(error)
                    }
                    _ => Err(PauseError::Stuck { socket: failure.socket, source: failure.error }),
                }
            }
        }
    }

    /// The work of [`Pauser::give_up`].
    async fn resume(&self, claim: &Claim, round: u32, kept: &[String]) -> Result<(), PauseError> {
        let check = || -> Result<(), PauseError> {
            self.gate.lock().admit_resume(claim.token).map_err(PauseError::Stale)?;
            self.book().check(claim, Instant::now())
        };
        check()?;
        match round {
            0 => self.book().end(claim),
            _ => self.book().end_try(claim, round),
        }
        self.resumes.send_modify(|count| *count += 1);
        let _turn = self.turn.lock().await;
        check()?;
        if let Err(failure) = self.resume_except(if round == 0 { &[] } else { kept }).await {
            self.abandon();
            return Err(PauseError::Stuck { socket: failure.socket, source: failure.error });
        }
        info!(self.log, "PgBouncer is resumed, clients continue"; "event" => "pause.end",
            "attempt" => &claim.attempt);
        Ok(())
    }

    /// Resumes all but the databases `kept`, and checks that traffic flows. Only then is the pause forgotten.
    async fn resume_except(&self, kept: &[String]) -> Result<(), Failure> {
        let named = self.resume_databases(|name, _| !kept.iter().any(|it| it == name));
        let mut named = pin!(maybe_done(named));
        // Without the pause of all databases, a new client would make one that is still held log in, in vain.
        let _ = tokio::time::timeout(HEAD_START, named.as_mut()).await;
        let whole = all::resume(&self.options.consoles, self.options.resume_limit);
        tokio::join!(whole, named.as_mut()).0?;
        named.take_output().transpose()?;
        self.book().release();
        self.status.send_modify(|status| status.draining = None);
        self.publish();
        Ok(())
    }

    /// After a failed resume: records a pause that has expired already, so that resuming is tried again.
    fn abandon(&self) {
        self.book().adopt(None, Instant::now());
        self.publish();
    }

    /// Updates the status, and wakes the expiry task for new deadlines. Call it after each change of the [`PauseBook`].
    fn publish(&self) {
        self.book_changes.notify_one();
        self.status.send_modify(|status| {
            let book = self.book();
            status.paused = book.is_held();
            if status.paused {
                status.paused_at.get_or_insert_with(Instant::now);
            } else if let Some(at) = status.paused_at.take() {
                status.last = Some(at.elapsed());
            }
            status.attempt = book.owner().map(str::to_owned);
            status.databases = book.databases.keys().cloned().collect();
            status.draining.take_if(|_| book.databases.is_empty());
            status.overdue_at =
                book.databases.values().min().map(|expiry| *expiry + self.options.resume_limit);
        });
    }

    fn book(&self) -> MutexGuard<'_, PauseBook> {
        self.book.lock()
    }
}
