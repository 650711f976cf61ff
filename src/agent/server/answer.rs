//! Converts errors to the status of a call.

use std::{error::Error, future::Future, time::Duration};

use pgcm_postgres::terminated::Terminated;
use pgcm_system::error::chain;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Status, metadata::MetadataValue};

use crate::{
    agent::{fencing::StaleToken, mover::MoveError, pause::PauseError},
    rpc::{BUSY, NO_PART, REASON, STALE_TOKEN, TAKEN},
};

/// Adds a `reason` that the caller can read without parsing the message.
fn because(reason: &'static str, mut status: Status) -> Status {
    status.metadata_mut().insert(REASON, MetadataValue::from_static(reason));
    status
}

impl From<StaleToken> for Status {
    fn from(StaleToken { given, least }: StaleToken) -> Self {
        because(
            STALE_TOKEN,
            Status::failed_precondition(format!(
                "attempt.fencing_token is {given}, expected at least {least}: the attempt has lost the failover lock \
             (if the store was restored from a backup, restart this agent)"
            )),
        )
    }
}

/// The status of a call that needs a component which this agent lacks.
pub(super) fn no_part(what: &str) -> Status {
    because(NO_PART, Status::failed_precondition(format!("this agent has no {what}")))
}

impl From<PauseError> for Status {
    fn from(error: PauseError) -> Self {
        let words = chain(&error).to_string();
        match error {
            PauseError::Stale(_) => because(STALE_TOKEN, Status::failed_precondition(words)),
            PauseError::Busy { .. } => because(BUSY, Status::aborted(words)),
            PauseError::Taken { .. } => because(TAKEN, Status::failed_precondition(words)),
            _ => Status::internal(words),
        }
    }
}

impl From<MoveError> for Status {
    fn from(error: MoveError) -> Self {
        failed_after(&error, &[])
    }
}

/// The status of a call that has failed with `error`, after it has `ended` these receivers of WAL.
pub(super) fn failed_after(error: &(dyn Error + 'static), ended: &[Terminated]) -> Status {
    let ended: String = ended.iter().map(|one| format!("; {one} was disconnected")).collect();
    Status::failed_precondition(format!("{}{ended}", chain(error)))
}

/// The status of a call that is refused because too many others run.
pub(super) fn too_many() -> Status {
    Status::resource_exhausted("too many calls at once; try again")
}

/// The status of a call whose task has panicked.
pub(super) fn crashed() -> Status {
    Status::internal("the call crashed here; see this agent's log")
}

/// Runs `work` to its end, even if the caller disconnects, because a half-finished change is worse. `place` stays
/// occupied until then.
pub(super) async fn to_the_end<T: Send + 'static>(
    limit: Duration,
    place: OwnedSemaphorePermit,
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    let working = tokio::spawn(async move {
        let _place = place;
        work.await
    });
    within(limit, async { working.await.unwrap_or_else(|_| Err(crashed())) }).await
}

/// Fails with `DEADLINE_EXCEEDED` unless there is an `answer` within `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no result within {limit:?}"));
    tokio::time::timeout(limit, answer).await.map_err(late)?
}
