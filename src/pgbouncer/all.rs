//! Sends a command to every PgBouncer process of this machine, in parallel, and verifies the result.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use futures_util::{
    TryFutureExt,
    future::{join, join_all},
};
use tokio::time::timeout;

use crate::pgbouncer::{
    Console, ConsoleError, Session,
    lull::LOGIN_STEP,
    shown::{Blocker, Flow, Pool, ShownDatabase, is_among},
};

/// Wait between two checks or attempts.
const STEP: Duration = Duration::from_millis(20);
/// The list of so many pools fits into the buffer of a socket. PgBouncer would send its answer to PAUSE ahead of the rest.
const LISTED_AT_ONCE: u64 = 500;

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
    let answers = consoles.iter().map(|console| {
        ask(console.clone()).map_err(|error| Failure { socket: console.socket().to_owned(), error })
    });
    join_all(answers).await
}

/// A name for each client of all processes. `None` if one runs, but does not answer.
pub async fn clients(consoles: &[Console]) -> Option<BTreeSet<String>> {
    let answers = each(consoles, |console| async move {
        let Some(session) = console.connect_if_running().await? else { return Ok(Vec::new()) };
        session.client_names().await
    });
    let answers: Result<Vec<_>, _> = answers.await.into_iter().collect();
    Some(answers.ok()?.into_iter().flatten().map(|(name, _)| name).collect())
}

/// The databases of all processes that answer.
pub async fn databases(consoles: &[Console]) -> Vec<ShownDatabase> {
    let shown = each(consoles, |console| async move { console.connect().await?.databases().await });
    shown.await.into_iter().flatten().flatten().collect()
}

/// Whether every process is active, that is, not paused.
pub async fn all_flow(consoles: &[Console]) -> bool {
    let flows = each(consoles, |console| async move { console.connect().await?.flow().await });
    flows.await.into_iter().all(|flow| matches!(flow, Ok(Flow::Active)))
}

/// What a pause waits for, and how long.
#[derive(Debug, Clone, Copy)]
pub struct PauseOptions<'a> {
    /// For everything together.
    pub limit: Duration,
    /// First each process gets this long to finish its logins to Postgres. `None`: the pause rather fails than end one.
    pub login_limit: Option<Duration>,
    /// Databases whose session pools and replication clients may keep their connections. `*` stands for all.
    pub disconnectable: &'a [String],
    /// Counts the logins that PAUSE has ended. One can begin between the last look and that command.
    pub ended_logins: &'a AtomicU64,
}

/// Pauses every process and verifies it: no queries flow, and no server connection is in use.
///
/// After an error any of the processes may be paused or still pausing.
pub async fn pause(consoles: &[Console], terms: PauseOptions<'_>) -> Vec<Result<(), Failure>> {
    let end = Instant::now() + terms.limit;
    // A little longer, so that a hanging console is distinguished from open transactions.
    let hung = terms.limit + STEP;
    let asked = each(consoles, |console| async move {
        timeout(hung, pause_one(&console, terms, end)).await.unwrap_or(Err(hangs(hung)))
    });
    asked.await
}

async fn pause_one(
    console: &Console,
    terms: PauseOptions<'_>,
    end: Instant,
) -> Result<(), ConsoleError> {
    let (asker, session) = tokio::try_join!(console.connect(), console.connect())?;
    let ((), lister) = tokio::try_join!(asker.check_resumes(), lister(console, &session))?;
    let logins_until = terms.login_limit.map_or(end, |it| Instant::now() + it.min(terms.limit / 2));
    if !asker.logins_end(|_| true, logins_until).await? && terms.login_limit.is_none() {
        return Err(late());
    }
    // PgBouncer does not answer while a spared client has its connection.
    let spared_only = async {
        while session.flow().await? == Flow::Active {
            tokio::time::sleep(LOGIN_STEP).await;
        }
        Ok(())
    };
    let count = count_logins(lister.as_ref().unwrap_or(&asker), |_| true, terms.ended_logins);
    let pause = asker.pause(left(end).ok_or_else(late)?);
    let pause = async {
        tokio::select! {
            biased;
            answer = pause => answer,
            shown = spared_only, if !terms.disconnectable.is_empty() => shown,
        }
    };
    let ((), answer) = join(count, pause).await;
    match answer {
        // An earlier PAUSE may still wait for transactions, so only the check below is proof.
        Ok(()) | Err(ConsoleError::AlreadyPaused) => {}
        Err(error) => return Err(error),
    }
    loop {
        if session.flow().await? == Flow::Active {
            // Somebody else resumed it.
            return Err(ConsoleError::NotPaused);
        }
        if is_drained(&session, terms.disconnectable).await? {
            return Ok(());
        }
        let left = left(end).ok_or_else(late)?;
        tokio::time::sleep(left.min(LOGIN_STEP)).await;
    }
}

/// A session for [`count_logins`], if the pools are too many for the session that pauses.
pub(super) async fn lister(
    console: &Console,
    session: &Session,
) -> Result<Option<Session>, ConsoleError> {
    match session.listed("pools").await? > LISTED_AT_ONCE {
        true => console.connect().await.map(Some),
        false => Ok(None),
    }
}

/// Adds to `ended` the logins of the pools that are `meant`. A PAUSE that is sent with this question ends them. Only in
/// the same session is it sure to come second.
pub(super) async fn count_logins(
    session: &Session,
    meant: impl Fn(&Pool) -> bool,
    ended: &AtomicU64,
) {
    let pools = session.pools().await.unwrap_or_default();
    ended.fetch_add(
        pools.iter().filter(|it| meant(it)).map(|it| it.logins).sum(),
        Ordering::Relaxed,
    );
}

/// Whether only `disconnectable` clients use connections to Postgres.
async fn is_drained(session: &Session, disconnectable: &[String]) -> Result<bool, ConsoleError> {
    let mut busy = session.pools().await?;
    busy.retain(|pool| {
        pool.busy_servers > 0 && !(pool.has_sessions() && is_among(&pool.database, disconnectable))
    });
    if busy.is_empty() || !busy.iter().all(|pool| is_among(&pool.database, disconnectable)) {
        return Ok(busy.is_empty());
    }
    let replication = session.replication().await?;
    let of = |pool: &Pool| {
        replication
            .iter()
            .filter(|it| (&it.database, &it.user) == (&pool.database, &pool.user))
            .count() as u64
    };
    Ok(busy.iter().all(|pool| pool.busy_servers <= of(pool)))
}

/// The error if clients are still at work when the time is over.
pub(super) fn late() -> ConsoleError {
    ConsoleError::TimedOut { command: "PAUSE", limit: Duration::ZERO }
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

pub fn hangs(limit: Duration) -> ConsoleError {
    ConsoleError::TimedOut { command: "a console command", limit }
}

fn left(end: Instant) -> Option<Duration> {
    let left = end.saturating_duration_since(Instant::now());
    (!left.is_zero()).then_some(left)
}
