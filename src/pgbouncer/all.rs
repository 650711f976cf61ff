//! Sends a command to every PgBouncer process of this machine, in parallel, and verifies the result.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::pgbouncer::{
    Console, ConsoleError, Session,
    shown::{Blocker, Flow},
};

/// Wait between two checks or attempts.
const STEP: Duration = Duration::from_millis(20);
/// A login takes a few milliseconds, and the next one may follow at once.
const LOGIN_STEP: Duration = Duration::from_millis(2);

/// A process that failed or gave a wrong answer.
#[derive(Debug)]
pub struct Failure {
    pub socket: PathBuf,
    pub error: ConsoleError,
}

/// Calls every console at the same time. The answers are in the order of `consoles`.
pub async fn each<T, F: Future<Output = Result<T, ConsoleError>>>(
    consoles: &[Console],
    ask: impl Fn(Console) -> F,
) -> Vec<Result<T, Failure>> {
    let failure = |console: &Console, error| Failure { socket: console.socket().to_owned(), error };
    let answers = join_all(consoles.iter().cloned().map(ask)).await;
    answers
        .into_iter()
        .zip(consoles)
        .map(|(it, console)| it.map_err(|error| failure(console, error)))
        .collect()
}

/// Whether every process is active, that is, not paused.
pub async fn all_flow(consoles: &[Console]) -> bool {
    let flows = each(consoles, |console| async move { console.connect().await?.flow().await });
    flows.await.into_iter().all(|flow| matches!(flow, Ok(Flow::Active)))
}

/// Pauses every process and verifies it: no queries flow, and no server connection is in use.
///
/// First each process gets `login_limit` to finish its logins to Postgres. `limit` is for all of this together. After an
/// error any of the processes may be paused or still pausing.
pub async fn pause(
    consoles: &[Console],
    login_limit: Duration,
    limit: Duration,
) -> Vec<Result<(), Failure>> {
    let end = Instant::now() + limit;
    let login_limit = login_limit.min(limit / 2);
    // A little longer, so that a hanging console is distinguished from open transactions.
    let hung = limit + STEP;
    let asked = each(consoles, |console| async move {
        timeout(hung, pause_one(&console, login_limit, end)).await.unwrap_or(Err(hangs(hung)))
    });
    asked.await
}

async fn pause_one(
    console: &Console,
    login_limit: Duration,
    end: Instant,
) -> Result<(), ConsoleError> {
    let late = || ConsoleError::TimedOut { command: "PAUSE", limit: Duration::ZERO };
    let session = console.connect().await?;
    session.check_resumes().await?;
    logins_end(&session, login_limit).await?;
    match session.pause(left(end).ok_or_else(late)?).await {
        // An earlier PAUSE may still wait for transactions, so only the check below is proof.
        Ok(()) | Err(ConsoleError::AlreadyPaused) => {}
        Err(error) => return Err(error),
    }
    drop(session);
    let session = console.connect().await?;
    loop {
        if session.flow().await? == Flow::Active {
            // Somebody else resumed it.
            return Err(ConsoleError::NotPaused);
        }
        if session.pools().await?.iter().all(|pool| pool.busy_servers == 0) {
            return Ok(());
        }
        let left = left(end).ok_or_else(late)?;
        tokio::time::sleep(left.min(STEP)).await;
    }
}

/// Returns when PgBouncer is not logging in to Postgres, or after `limit`. Its own clients continue meanwhile.
///
/// PAUSE ends such a login, and PgBouncer counts it as failed. After the resume it then rejects new queries of that pool
/// until another login has worked, and it tries that only after `server_login_retry`.
async fn logins_end(session: &Session, limit: Duration) -> Result<(), ConsoleError> {
    let end = Instant::now() + limit;
    while session.pools().await?.iter().any(|pool| pool.logins > 0) && left(end).is_some() {
        tokio::time::sleep(LOGIN_STEP).await;
    }
    Ok(())
}

/// Resumes every process and verifies that queries flow. It retries until `limit` is over.
pub async fn resume(consoles: &[Console], limit: Duration) -> Result<(), Failure> {
    let end = Instant::now() + limit;
    let answers = each(consoles, |console| async move {
        loop {
            let hung = left(end).unwrap_or(STEP);
            let error = match timeout(hung, resume_one(&console)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                Err(_) => hangs(hung),
            };
            match left(end) {
                Some(left) => tokio::time::sleep(left.min(STEP)).await,
                None => return Err(error),
            }
        }
    });
    answers.await.into_iter().collect::<Result<Vec<()>, _>>().map(drop)
}

/// Every attempt uses a new session: a session with an unanswered PAUSE cannot resume.
async fn resume_one(console: &Console) -> Result<(), ConsoleError> {
    let session: Session = console.connect().await?;
    match session.resume().await {
        Ok(()) | Err(ConsoleError::NotPaused) => {}
        // It refuses also if it is not paused.
        Err(ConsoleError::ShuttingDown) if session.flow().await? == Flow::Active => {}
        Err(error) => return Err(error),
    }
    match session.flow().await? {
        Flow::Active => Ok(()),
        Flow::Held => Err(ConsoleError::AlreadyPaused),
    }
}

/// The open transactions on all processes. A console that does not answer within `limit` is skipped.
pub async fn blockers(consoles: &[Console], limit: Duration) -> Vec<Blocker> {
    let answers = each(consoles, |console| async move {
        let asked = async { console.connect().await?.blockers().await };
        timeout(limit, asked).await.unwrap_or(Err(hangs(limit)))
    });
    answers.await.into_iter().flatten().flatten().collect()
}

fn hangs(limit: Duration) -> ConsoleError {
    ConsoleError::TimedOut { command: "a console command", limit }
}

fn left(end: Instant) -> Option<Duration> {
    let left = end.saturating_duration_since(Instant::now());
    (!left.is_zero()).then_some(left)
}
