//! Runs a command while holding the failover lock, and ends it if the lock is lost.

use std::{sync::Arc, time::Duration};

use nix::sys::signal::Signal;
use pgcm_system::{
    command::{Attached, CommandError, Foreground},
    error::chain,
    span::millis,
};
use slog::{Logger, info, warn};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    manager::profile::shared_namespace,
    model::Attempt,
    store::{
        Store,
        lock::{Acquired, Lock, LockError, LockOptions},
    },
};

/// The environment variable that tells the command from which attempt it may borrow the lock.
pub const LENDER: &str = "PGCM_LOCK";
/// How long a killed process may take to disappear.
const LAST: Duration = Duration::from_secs(5);
/// How often SIGKILL is repeated until the command has gone.
const AGAIN: Duration = Duration::from_millis(200);

#[derive(Debug, Clone)]
pub struct WithLockOptions {
    /// Program and its arguments.
    pub program: String,
    pub args: Vec<String>,
    /// Host and process, shown to others that find the lock taken.
    pub holder: String,
    /// The value of [`LENDER`] for this process.
    pub lender: Option<String>,
    pub lock_timeout: Duration,
    pub lock_lease: Duration,
    pub watch_interval: Duration,
    /// Time between SIGTERM and SIGKILL.
    pub kill_after: Duration,
    /// Whether the command is in this process's group. Ctrl-C on the terminal then reaches it too.
    pub on_terminal: bool,
}

/// The exit status of the command of `pgcm with-lock`, or who held the lock instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    /// The command ended with this status, or with 128 + the signal that ended it.
    Command(i32),
    /// The command was not run, because another process holds the lock.
    Locked(Attempt),
}

#[derive(Debug, thiserror::Error)]
pub enum WithLockError {
    #[error("{0}")]
    Namespace(String),
    #[error("cannot take the failover lock, so `{program}` was not run")]
    Lock { program: String, source: LockError },
    #[error("asked to stop before `{program}` was run")]
    Stopped { program: String },
    #[error("cannot run the command")]
    Command(#[source] CommandError),
    #[error("the failover lock was lost while `{program}` ran; it was asked to end and {end}")]
    Lost { program: String, end: String },
    #[error(
        "`{program}` did not end {LAST:?} after it was killed; it is still running, without the lock"
    )]
    Unkillable { program: String },
}

/// Takes the lock, runs the command with this process's input and output, and releases the lock.
///
/// If the lock is lost, or at `stop`, the command and the processes that it started get SIGTERM and, after
/// [`WithLockOptions::kill_after`], SIGKILL. A daemon that started its own session does not get them.
/// `interrupt` counts as a stop unless the terminal sends the signal to the command itself. In etcd this
/// needs only the lock key.
///
/// # Errors
/// [`WithLockError`]. The lock is free again immediately, or when its lease expires.
pub async fn run(
    options: WithLockOptions,
    store: Arc<Store>,
    stop: CancellationToken,
    interrupt: CancellationToken,
    log: Logger,
) -> Result<Ended, WithLockError> {
    let lock_options = LockOptions { lease: options.lock_lease, poll: options.watch_interval };
    // Without the arguments: they may contain a password, and every machine can read this value.
    let attempt =
        Attempt::new(&options.holder, &format!("with-lock: {}", options.program), "running");
    let lock = Lock::new(Arc::clone(&store), attempt.clone(), lock_options)
        .borrowing(options.lender.clone());
    let acquire = async {
        store.expire_abandoned().await;
        // If the store does not answer, taking the lock says so.
        match shared_namespace(&store).await {
            Ok(Some(finding)) => Err(finding.to_string()),
            _ => Ok(lock.acquire(options.lock_timeout).await),
        }
    };
    let acquired = tokio::select! {
        // The command does not start after a stop.
        biased;
        () = stop.cancelled() => None,
        () = interrupt.cancelled() => None,
        acquired = acquire => Some(acquired.map_err(WithLockError::Namespace)?),
    };
    let program = options.program.clone();
    let result = match acquired {
        None => Err(WithLockError::Stopped { program }),
        Some(Err(source)) => Err(WithLockError::Lock { program, source }),
        Some(Ok(Acquired::HeldElsewhere(holder))) => return Ok(Ended::Locked(holder)),
        Some(Ok(Acquired::Held { token, .. })) => {
            info!(log, "holding the failover lock"; "event" => "lock.command.begin",
                "program" => &program, "fencing_token" => token);
            let interrupt = if options.on_terminal { CancellationToken::new() } else { interrupt };
            held(&options, &lock, &attempt.id, stop, interrupt, &log).await.map(Ended::Command)
        }
    };
    if let Err(error) = lock.release().await {
        warn!(log, "cannot release the lock; it expires with its lease";
            "event" => "lock.command.release.fail", "error" => %chain(&error));
    }
    result
}

/// Runs the command while the attempt with this `id` holds the lock. Returns its status, as [`Ended::Command`] has it.
pub(super) async fn held(
    options: &WithLockOptions,
    lock: &Lock,
    id: &str,
    stop: CancellationToken,
    interrupt: CancellationToken,
    log: &Logger,
) -> Result<i32, WithLockError> {
    let variables =
        [("PGCM_FENCING_TOKEN", lock.fencing_token().to_string()), (LENDER, id.to_owned())];
    let call = Foreground {
        program: options.program.clone(),
        args: options.args.clone(),
        variables: variables.map(|(name, value)| (name.to_owned(), value)).into(),
        own_group: !options.on_terminal,
    };
    let mut command = Attached::start(call).map_err(WithLockError::Command)?;
    let mut lost = lock.lost();
    let status = tokio::select! {
        // A command that has ended needs no stop.
        biased;
        status = command.wait() => Some(status.map_err(WithLockError::Command)?),
        _ = lost.wait_for(|&lost| lost) => None,
        () = stop.cancelled() => None,
        () = interrupt.cancelled() => None,
    };
    let (status, killed) = match status {
        Some(status) => (status, false),
        None => end(&mut command, options, log).await?,
    };
    if lock.is_lost() {
        let how = if killed { "killed" } else { "ended" };
        let end = format!("{how}, with status {status}");
        return Err(WithLockError::Lost { program: options.program.clone(), end });
    }
    Ok(status)
}

/// Ends the command and the processes that it started: asks first, then kills. Returns the command's status,
/// and whether any process had to be killed.
async fn end(
    command: &mut Attached,
    options: &WithLockOptions,
    log: &Logger,
) -> Result<(i32, bool), WithLockError> {
    warn!(log, "asking the command to end"; "event" => "lock.command.stop",
        "program" => &options.program, "kill_after_ms" => millis(options.kill_after));
    command.signal(Signal::SIGTERM);
    if let Ok(status) = timeout(options.kill_after, command.wait_for_all()).await {
        return Ok((status.map_err(WithLockError::Command)?, false));
    }
    let until = Instant::now() + LAST;
    while Instant::now() < until {
        // Repeated, because a process may start another one before it dies.
        command.signal(Signal::SIGKILL);
        if let Ok(status) = timeout(AGAIN, command.wait_for_all()).await {
            return Ok((status.map_err(WithLockError::Command)?, true));
        }
    }
    Err(WithLockError::Unkillable { program: options.program.clone() })
}
