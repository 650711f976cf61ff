//! Pauses and resumes single databases of PgBouncer. A plain RESUME does not end such a pause.

use std::time::Instant;

use futures_util::future::try_join_all;

use crate::pgbouncer::{
    Console, ConsoleError, Session,
    all::{LOGIN_STEP, late, logins_end},
};

/// Each database needs a session of the console while it is being paused, and those count as clients.
const AT_ONCE: usize = 16;

/// Those of `names` that this process has, each with whether it is paused.
pub async fn known(
    console: &Console,
    names: &[String],
) -> Result<Vec<(String, bool)>, ConsoleError> {
    let session = match console.connect().await {
        // It is being restarted, and the others still have clients.
        Err(ConsoleError::NotThere { .. } | ConsoleError::ShuttingDown) => return Ok(Vec::new()),
        session => session?,
    };
    let databases = session.databases().await?.into_iter();
    Ok(databases.filter(|it| names.contains(&it.name)).map(|it| (it.name, it.paused)).collect())
}

/// Makes new queries of the databases `names` wait, and does not wait for their transactions. Their logins to Postgres may
/// finish first, if there is an `end` for that.
///
/// # Errors
/// [`ConsoleError::TimedOut`] if they still log in then.
pub async fn pause(
    console: &Console,
    names: &[String],
    end: Option<Instant>,
) -> Result<(), ConsoleError> {
    for some in names.chunks(AT_ONCE) {
        pause_some(console, some, end).await?;
    }
    Ok(())
}

async fn pause_some(
    console: &Console,
    names: &[String],
    end: Option<Instant>,
) -> Result<(), ConsoleError> {
    let session = console.connect().await?;
    match session.check_resumes().await {
        // Its clients would wait for ever.
        Err(ConsoleError::ShuttingDown) => return Ok(()),
        answer => answer?,
    }
    // A session with an unanswered PAUSE takes no other command.
    let askers = try_join_all(names.iter().map(|_| console.connect())).await?;
    if let Some(end) = end
        && !logins_end(&session, |pool| names.contains(&pool.database), end).await?
    {
        return Err(late());
    }
    let asked =
        try_join_all(askers.iter().zip(names).map(|(asker, name)| asker.named("PAUSE", name)));
    let shown = async {
        while session.databases().await?.iter().any(|it| names.contains(&it.name) && !it.paused) {
            tokio::time::sleep(LOGIN_STEP).await;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        answers = asked => answers.map(drop),
        shown = shown => shown,
    }
}

/// Returns when no client of the databases `names` uses a connection to Postgres.
///
/// # Errors
/// [`ConsoleError::TimedOut`] at `end`.
pub async fn drain(console: &Console, names: &[String], end: Instant) -> Result<(), ConsoleError> {
    let session = console.connect().await?;
    while session
        .pools()
        .await?
        .iter()
        .any(|it| it.busy_servers > 0 && names.contains(&it.database))
    {
        if Instant::now() >= end {
            return Err(late());
        }
        tokio::time::sleep(LOGIN_STEP).await;
    }
    Ok(())
}

/// Lets the queries of the databases `names` flow again. Idempotent.
pub async fn resume(console: &Console, names: &[String]) -> Result<(), ConsoleError> {
    let session = match console.connect().await {
        // A new process has no paused database.
        Err(ConsoleError::NotThere { .. }) => return Ok(()),
        session => session?,
    };
    for name in names {
        match session.named("RESUME", name).await {
            Ok(()) | Err(ConsoleError::NotPaused | ConsoleError::ShuttingDown) => {}
            Err(ConsoleError::Refused { message, .. }) if message.contains("no such database") => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Session {
    async fn named(&self, command: &'static str, database: &str) -> Result<(), ConsoleError> {
        let text = format!("{command} \"{}\"", database.replace('"', "\"\""));
        self.send(command, &text, self.limit).await.map(drop)
    }
}
