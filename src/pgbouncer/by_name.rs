//! Pauses and resumes single databases of PgBouncer. A plain RESUME does not end such a pause.

use std::{
    collections::BTreeSet,
    sync::atomic::AtomicU64,
    time::{Duration, Instant},
};

use futures_util::future::{OptionFuture, join, join_all, try_join_all};

use crate::pgbouncer::{
    Console, ConsoleError, Session,
    all::{count_logins, late, lister},
    lull::LOGIN_STEP,
    shown::{Pool, ShownDatabase},
};
use pgcm_system::poll::Poller;

/// Each database needs a session of the console while it is being paused, and those count as clients.
const AT_ONCE: usize = 16;
/// So many commands are sent at once. PgBouncer closes a console if they exceed its buffer of 4 kB, or if it cannot send an answer.
const PIPELINED: usize = 32;
/// How long [`kill`] waits for a moment in which no client logs in.
const CLIENT_LOGIN_LIMIT: Duration = Duration::from_millis(200);
/// The longest argument of a command on the console, in bytes and with its quotes.
const LONGEST_ARGUMENT: usize = 63;

/// `database` as the console reads it, with quotes only if it needs them.
fn argument(database: &str) -> String {
    if database.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        database.to_owned()
    } else {
        format!("\"{}\"", database.replace('"', "\"\""))
    }
}

/// Whether `database` can be paused by name. A long name that needs quotes does not fit into a command.
pub fn is_addressable(database: &str) -> bool {
    (1..=LONGEST_ARGUMENT).contains(&argument(database).len())
}

/// Those of `names` that this process has and can pause. Afterwards only those with a `min_pool_size` of their own have one,
/// until [`Console::restore`].
pub async fn prepare(
    console: &Console,
    names: &[String],
) -> Result<Vec<ShownDatabase>, ConsoleError> {
    let session = match console.connect().await {
        // It is being restarted, and the others still have clients.
        Err(ConsoleError::NotThere { .. } | ConsoleError::ShuttingDown) => return Ok(Vec::new()),
        session => session?,
    };
    session.drop_minimum().await?;
    let mut all = session.databases().await?;
    all.retain(|it| is_addressable(&it.name) && names.contains(&it.name));
    Ok(all)
}

/// What a hold does for logins to a Postgres that is still there.
#[derive(Debug, Clone, Copy)]
pub struct Logins<'a> {
    /// They may finish first, until then.
    pub end: Instant,
    /// Counts those that PAUSE has ended all the same.
    pub ended: &'a AtomicU64,
}

/// Makes new queries of the databases `names` wait, and does not wait for their transactions.
///
/// # Errors
/// [`ConsoleError::TimedOut`] if the `logins` do not finish in time.
pub async fn pause(
    console: &Console,
    names: &[String],
    logins: Option<Logins<'_>>,
) -> Result<(), ConsoleError> {
    for some in names.chunks(AT_ONCE) {
        pause_some(console, some, logins).await?;
    }
    Ok(())
}

async fn pause_some(
    console: &Console,
    names: &[String],
    logins: Option<Logins<'_>>,
) -> Result<(), ConsoleError> {
    let session = console.connect().await?;
    match session.check_resumes().await {
        // Its clients would wait for ever.
        Err(ConsoleError::ShuttingDown) => return Ok(()),
        answer => answer?,
    }
    // A session with an unanswered PAUSE takes no other command.
    let askers = try_join_all(names.iter().map(|_| console.connect()));
    let lister = OptionFuture::from(logins.map(|_| lister(console, &session)));
    let (askers, lister) = join(askers, lister).await;
    let (askers, lister) = (askers?, lister.transpose()?.flatten());
    let meant = |pool: &Pool| names.contains(&pool.database);
    if let Some(logins) = logins
        && !session.logins_end(meant, logins.end).await?
    {
        return Err(late());
    }
    let count = logins.zip(lister.as_ref().or(askers.first()));
    let count = OptionFuture::from(count.map(|(it, lister)| count_logins(lister, meant, it.ended)));
    let asked =
        try_join_all(askers.iter().zip(names).map(|(asker, name)| asker.named("PAUSE", name)));
    let shown = async {
        while session.databases().await?.iter().any(|it| names.contains(&it.name) && !it.paused) {
            tokio::time::sleep(LOGIN_STEP).await;
        }
        Ok(())
    };
    let paused = async {
        tokio::select! {
            biased;
            answers = asked => answers.map(drop),
            shown = shown => shown,
        }
    };
    join(count, paused).await.1
}

/// Returns when no client of the databases `names` uses a connection to Postgres. Those that cannot be paused by name are
/// left to the pause of all databases.
///
/// # Errors
/// [`ConsoleError::TimedOut`] at `end`.
pub async fn drain(console: &Console, names: &[String], end: Instant) -> Result<(), ConsoleError> {
    let session = console.connect().await?;
    while session.pools().await?.iter().any(|it| {
        it.busy_servers > 0 && names.contains(&it.database) && is_addressable(&it.database)
    }) {
        if !Poller::until(end.into(), LOGIN_STEP).again().await {
            return Err(late());
        }
    }
    Ok(())
}

/// Disconnects the clients of the paused databases `names` that are in a transaction and, `with_waiting`, those that wait.
///
/// PgBouncer before 1.24 cannot do that. Returns the databases in which it has a transaction.
pub async fn disconnect(
    console: &Console,
    names: &[String],
    with_waiting: bool,
) -> Result<BTreeSet<String>, ConsoleError> {
    let mut left = BTreeSet::new();
    let Some(session) = console.connect_if_running().await? else { return Ok(left) };
    let clients = session.busy_clients().await?;
    for client in clients.into_iter().filter(|it| names.contains(&it.database)) {
        match client.id {
            Some(id) if with_waiting || !client.is_waiting => session.end_client(id).await?,
            None if !client.is_waiting => drop(left.insert(client.database)),
            _ => {}
        }
    }
    Ok(left)
}

/// Disconnects all clients of the databases `names`, which stay paused.
pub async fn kill(console: &Console, names: &BTreeSet<String>) -> Result<(), ConsoleError> {
    for name in names.iter().filter(|it| is_addressable(it)) {
        let (session, poller) =
            (console.connect().await?, Poller::new(CLIENT_LOGIN_LIMIT, LOGIN_STEP));
        // A client that is logging in just then can crash PgBouncer.
        while session.listed("login_clients").await? > 0 && poller.again().await {}
        session.named("KILL", name).await?;
    }
    Ok(())
}

/// Disconnects all clients, as a load balancer does when their node is not the primary any more.
pub async fn disconnect_all(console: &Console) -> Result<(), ConsoleError> {
    let session = console.connect().await?;
    let ids: Option<Vec<u64>> =
        session.client_names().await?.into_iter().map(|(_, id)| id).collect();
    if let Some(ids) = ids {
        for id in ids {
            session.end_client(id).await?;
        }
        return Ok(());
    }
    let pools = session.pools().await?.into_iter().filter(|it| it.has_clients());
    let names: BTreeSet<String> = pools.map(|it| it.database).collect();
    let killed = kill(console, &names).await;
    killed.and(resume(console, &Vec::from_iter(names)).await)
}

/// Lets the queries of the databases `names` flow again. Idempotent.
///
/// # Errors
/// The first refusal. The other databases are resumed all the same.
pub async fn resume(console: &Console, names: &[String]) -> Result<(), ConsoleError> {
    // A new process has no paused database.
    let Some(session) = console.connect_if_running().await? else { return Ok(()) };
    // `SHOW DATABASES` cannot tell which are paused: an idle database of the entry `*` is missing there, and keeps its pause.
    let names = Vec::from_iter(names.iter().filter(|it| is_addressable(it)));
    let (mut answers, mut result) = (Vec::new(), Ok(()));
    for some in names.chunks(PIPELINED) {
        answers.extend(join_all(some.iter().map(|it| session.named("RESUME", it))).await);
    }
    for answer in answers {
        match answer {
            Ok(()) | Err(ConsoleError::NotPaused | ConsoleError::ShuttingDown) => {}
            Err(ConsoleError::Refused { message, .. }) if message.contains("no such database") => {}
            Err(error) => result = result.and(Err(error)),
        }
    }
    result
}

impl Session {
    async fn named(&self, command: &'static str, database: &str) -> Result<(), ConsoleError> {
        let text = format!("{command} {}", argument(database));
        self.send(command, &text, self.limit).await.map(drop)
    }
}
