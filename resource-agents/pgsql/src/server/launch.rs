//! Starts the server, and waits until it accepts connections or says why it ended.

use std::time::Duration;

use pgcm_postgres::{local::SqlError, pid_file::Phase, session::SessionError};
use pgcm_system::poll::Poller;
use tokio::time::{Instant, sleep};

use crate::{
    context::Agent,
    failure::{Failure, OldData},
    postgres::{
        last_words::is_beyond_recovery,
        local::Local,
        postmaster::{PostmasterError, Process},
        server_log::ServerLog,
    },
    repair,
};

/// How long to wait for the last messages in a server's log. Another process writes them.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// How long to wait for a server that recovers. Pacemaker plans nothing new while an action runs, so a longer wait
/// could delay the promotion of another node.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);

/// Starts the server. If it ends at once, the error is the same as for a server that ends later.
pub(crate) async fn start(agent: &Agent) -> Result<(), Failure> {
    // Even a clean shutdown logs errors, and processes that have ended.
    agent.server_log.skip_to_end();
    match agent.postmaster.start(agent.left()).await {
        Err(PostmasterError::NotStarted { .. }) => Err(ended(agent, &agent.server_log).await),
        started => Ok(started?),
    }
}

/// Connects once the server accepts connections. Returns `None` if it still recovers after a while.
pub(crate) async fn ready(agent: &Agent) -> Result<Option<Local>, Failure> {
    match connect_when_ready(agent, agent.share(2, PATIENCE)).await {
        Ok(local) => Ok(Some(local)),
        Err(failure) => match agent.postmaster.process().0 {
            Process::Running(Some(Phase::Starting) | None) => Ok(None),
            // It became ready just now, or is busy. Only a server that refuses its own user has failed.
            Process::Running(Some(Phase::Ready | Phase::Standby)) => {
                match agent.connect(agent.share(4, Duration::from_secs(2))).await {
                    Err(error @ SqlError::Session(SessionError::Refused { .. })) => {
                        Err(error.into())
                    }
                    connected => Ok(connected.ok()),
                }
            }
            _ => Err(failure),
        },
    }
}

/// Connects as soon as the server accepts connections, within `limit`.
///
/// Fails at once if the postmaster is gone.
pub(crate) async fn connect_when_ready(agent: &Agent, limit: Duration) -> Result<Local, Failure> {
    let deadline = Instant::now() + limit;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match agent.postmaster.process().0 {
            Process::Gone | Process::Orphans => return Err(ended(agent, &agent.server_log).await),
            // Earlier attempts would only fill the server's log.
            Process::Running(Some(Phase::Starting)) if !left.is_zero() => {}
            Process::Running(_) => {
                match agent.connect(left.max(Duration::from_millis(100))).await {
                    Ok(local) => return Ok(local),
                    Err(error) if left.is_zero() => return Err(error.into()),
                    Err(_) => {}
                }
            }
        }
        sleep(Duration::from_millis(3)).await;
    }
}

/// Why a server ended during its start, in the words of its `log`, and what a person can do.
pub(crate) async fn ended(agent: &Agent, log: &ServerLog) -> Failure {
    let look = repair::look_command(agent, &log.place());
    let poller = Poller::new(LAST_WORDS, Duration::from_millis(20));
    let mut said = log.why_ended();
    while said.is_none() && poller.again().await {
        said = log.why_ended();
    }
    let Some(said) = said else {
        let reason = "Postgres ended while starting, and its log does not say why";
        return Failure::generic(reason).with(vec![look, repair::cleanup_command(agent)]);
    };
    let reason = format!("Postgres ended while starting: {said}");
    let failure = Failure::generic(reason);
    if !is_beyond_recovery(&said) {
        return failure.with(vec![look, repair::cleanup_command(agent)]);
    }
    failure.with(vec![look]).needs_copy(OldData::MayBeDeleted)
}
