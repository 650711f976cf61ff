//! Asks the running server for its role, and for the end of its WAL.

use std::time::Duration;

use pgcm_postgres::local::SqlError;
use pgcm_system::{error::chain, poll::Poller};
use slog::warn;

use crate::{
    context::Agent,
    failure::Failure,
    parameters::ReplicationMode,
    postgres::local::{Local, State},
};

/// Asks the server for its role. It must answer within a part of the budget.
pub(crate) async fn look(agent: &Agent) -> Result<(Local, State), SqlError> {
    let limit = agent.share(4, Duration::from_secs(5));
    let asked = async {
        let local = agent.connect(limit).await?;
        let state = local.state().await?;
        Ok::<_, SqlError>((local, state))
    };
    asked.await.inspect_err(|error| {
        warn!(agent.log, "the server does not answer, its files show its role";
            "event" => "agent.monitor.busy", "error" => %chain(error));
    })
}

/// In quorum mode, waits until the server knows where its WAL ends, and returns its state. `None`: it still replays
/// after `limit`.
pub(crate) async fn end_of_wal(
    agent: &Agent,
    local: &Local,
    limit: Duration,
) -> Result<Option<State>, Failure> {
    if agent.parameters.mode != ReplicationMode::Quorum {
        return Ok(None);
    }
    let poller = Poller::new(limit, Duration::from_millis(20));
    let mut state = local.state().await?;
    while !state.exhausted {
        if !poller.again().await {
            // The server is still replaying. Its monitor reports when it has finished.
            return Ok(None);
        }
        state = local.state().await?;
    }
    Ok(Some(state))
}
