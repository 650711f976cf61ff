//! Converts errors and findings to gRPC messages.

use std::{error::Error, future::Future, time::Duration};

use pgcm_postgres::{
    standby::Standby,
    terminated::{Backend, Terminated},
};
use pgcm_system::error::chain;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Status, metadata::MetadataValue};

use crate::{
    agent::{fencing::StaleToken, pause::PauseError},
    model::{
        failed_action::ReportedFailure,
        finding::{Finding, Severity},
        health::{Component, Verdict},
    },
    rpc::{BUSY, NO_PART, REASON, STALE_TOKEN, TAKEN, pb},
};

fn because(reason: &'static str, mut status: Status) -> Status {
    status.metadata_mut().insert(REASON, MetadataValue::from_static(reason));
    status
}

pub(super) fn stale(error: &StaleToken) -> Status {
    let StaleToken { given, least } = error;
    because(
        STALE_TOKEN,
        Status::failed_precondition(format!(
            "attempt.fencing_token is {given}, expected at least {least}: the attempt has lost the failover lock \
             (if etcd was restored from a backup, restart this agent)"
        )),
    )
}

pub(super) fn no_part(what: &str) -> Status {
    because(NO_PART, Status::failed_precondition(format!("this agent has no {what}")))
}

pub(super) fn pause(error: &PauseError) -> Status {
    let words = chain(error).to_string();
    match error {
        PauseError::Stale(_) => because(STALE_TOKEN, Status::failed_precondition(words)),
        PauseError::Busy { .. } => because(BUSY, Status::aborted(words)),
        PauseError::Taken { .. } => because(TAKEN, Status::failed_precondition(words)),
        _ => Status::internal(words),
    }
}

pub(super) fn failed(error: &(dyn Error + 'static)) -> Status {
    Status::failed_precondition(chain(error).to_string())
}

/// The same, after these receivers of WAL were disconnected.
pub(super) fn failed_after(error: &(dyn Error + 'static), ended: &[Terminated]) -> Status {
    let ended: String = ended.iter().map(|one| format!("; {one} was disconnected")).collect();
    Status::failed_precondition(format!("{}{ended}", chain(error)))
}

pub(super) fn too_many() -> Status {
    Status::resource_exhausted("too many calls at once; try again")
}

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

pub(super) async fn within<T>(
    limit: Duration,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no result within {limit:?}"));
    tokio::time::timeout(limit, answer).await.map_err(late)?
}

pub(super) fn finding(finding: Finding) -> pb::Finding {
    let severity = match finding.severity {
        Severity::Warn => pb::finding::Severity::Warn,
        Severity::Refuse => pb::finding::Severity::Refuse,
    };
    pb::Finding { check: finding.check, severity: severity.into(), message: finding.message }
}

pub(super) fn component(component: Component) -> pb::Component {
    let verdict = match component.verdict {
        Verdict::Healthy => pb::component::Verdict::Healthy,
        Verdict::Degraded => pb::component::Verdict::Degraded,
        Verdict::Failed => pb::component::Verdict::Failed,
    };
    pb::Component { name: component.name, verdict: verdict.into(), message: component.message }
}

pub(super) fn failed_action(failed: ReportedFailure) -> pb::FailedAction {
    let ReportedFailure { node, action, reason, has_commands } = failed;
    pb::FailedAction { node, action, reason, has_commands }
}

pub(super) fn backend(backend: Backend) -> pb::Backend {
    pb::Backend { pid: backend.pid, port: backend.port.into() }
}

pub(super) fn terminated(ended: Terminated) -> pb::Terminated {
    let Terminated { pid, user, database, application, state, age_ms } = ended;
    pb::Terminated { pid, user, database, application, state, age_ms }
}

pub(super) fn standby(standby: Standby) -> pb::Standby {
    let Standby { name, address, state, sync_state, replay_lag_bytes } = standby;
    let address = address.map(|address| address.to_string()).unwrap_or_default();
    pb::Standby { name, address, state, sync_state, replay_lag_bytes }
}
