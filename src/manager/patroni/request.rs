//! The request to move the primary, and what Patroni's answer to it means.

use std::{
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pgcm_system::{
    clock,
    error::chain,
    files::{self, Owner},
    printable::one_line,
};
use reqwest::StatusCode;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    manager::{
        ManagerError, MoveRequest,
        patroni::{
            PatroniManager,
            api::{Api, PatroniError},
            members::leaders,
            shortcut::Withdrawal,
        },
    },
    model::{Check, Finding, platform::agent_remedy},
};

/// A store that refuses a write within this time has not carried it out. A write that may still arrive times out later.
const AT_ONCE: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
#[error(
    "synchronous_mode is off again, so the target may lack commits; the log of `pgcm supervise` on the primary says why"
)]
struct Asynchronous;

/// The last request to move the primary, and Patroni's answer once there is one.
#[derive(Clone)]
pub(super) struct SentRequest {
    pub request: MoveRequest,
    /// `None` while Patroni may still move the primary. The error is the reason why it does not.
    pub answer: watch::Receiver<Option<Result<(), String>>>,
    /// Set if the move takes the [`shortcut`](super::shortcut).
    pub withdrawal: Option<Arc<Withdrawal>>,
}

impl SentRequest {
    pub(super) fn is_open(&self) -> bool {
        self.answer.borrow().is_none() && !self.request.is_over()
    }

    /// Whether it is open, and no answer will come.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.is_open() && self.answer.has_changed().is_err()
    }
}

/// Contains the request that Patroni has not answered yet, for a supervise that was started again meanwhile. `node` and
/// `port` are those of Postgres.
pub fn request_file(node: &str, port: u16) -> PathBuf {
    format!("/run/pgcm/patroni-request-{}-{port}", node.replace('/', "-")).into()
}

impl PatroniManager {
    /// Sends the request, and returns before the answer.
    pub(super) async fn ask_for_move(&self, request: &MoveRequest) -> Result<(), ManagerError> {
        let _mode = self.mode.lock().await;
        // If Patroni hung, it could carry out the request when clients work again.
        let ((), dynamic) = tokio::try_join!(self.api.is_alive(), self.api.dynamic_now())?;
        if !dynamic.is_synchronous() {
            return Err(Asynchronous.into());
        }
        let limit = dynamic.answers_within();
        let (target, until) = (request.target.clone(), clock::rfc3339_after(limit));
        let request = MoveRequest { target, until };
        files::replace(&self.file, crate::model::format::encode(&request), Owner::Writer)?;
        let (answered, answer) = watch::channel(None);
        let target =
            self.shortcut.lock().take().filter(|it| *it == request.target && dynamic.is_strict());
        let withdrawal = target
            .map(|target| Arc::new(Withdrawal::new(Arc::clone(&self.api), &self.node, target)));
        let asked =
            SentRequest { request: request.clone(), answer, withdrawal: withdrawal.clone() };
        *self.asked.lock() = Some(asked);
        let (api, node, file) = (Arc::clone(&self.api), self.node.clone(), self.file.clone());
        let postgres = Arc::clone(&self.postgres);
        // Patroni answers only when the move has ended.
        tokio::spawn(async move {
            let begun = Instant::now();
            let withdraw = async {
                if let Some(withdrawal) = &withdrawal {
                    withdrawal.when_stopping(&postgres).await;
                }
                std::future::pending().await
            };
            let answer = tokio::select! {
                answer = api.switch_over(&node, &request.target, limit) => answer,
                never = withdraw => never,
            };
            let is_refused = is_unwritten(&answer) && begun.elapsed() < AT_ONCE;
            let outcome = if is_refused { not_stored(&api, &node).await } else { outcome(answer) };
            let outcome =
                outcome.filter(|it| it.is_ok() || !withdrawal.is_some_and(|it| it.has_begun()));
            if outcome.is_some() {
                // If this fails, the request in it expires.
                let _ = files::remove(&file);
            }
            answered.send_replace(outcome);
        });
        Ok(())
    }
}

/// A finding if `file` could not be written. Otherwise the move would fail while clients wait.
pub(super) fn unwritable(node: &str, file: &Path) -> Option<Finding> {
    let directory = file.parent()?;
    let error = tempfile::tempfile_in(directory).and_then(|mut it| it.write_all(b"test")).err()?;
    let words = format!("supervise on {node} cannot write to {}: {error}", directory.display());
    let remedy =
        "free space there, or create the directory again with: systemctl restart pgcm-supervise";
    Some(Check::Patroni.refuse(words, agent_remedy(Some(node), remedy)))
}

/// Whether Patroni says that it could not write the request to its store.
fn is_unwritten(answer: &Result<String, PatroniError>) -> bool {
    matches!(answer, Err(PatroniError::Refused { answer, .. }) if answer.contains("failed to write"))
}

/// The [`outcome`] after the store has refused the request at once. If the store had it all the same, Patroni would begin
/// to stop Postgres as soon as it is woken.
pub(super) async fn not_stored(api: &Api, node: &str) -> Option<Result<(), String>> {
    api.wake().await.ok()?;
    sleep(AT_ONCE).await;
    let (cluster, own) = (api.cluster().await.ok()?, api.own().await.ok()?);
    let why =
        "it could not write the request to its store; look at the log of Patroni on the primary";
    (leaders(&cluster) == [node] && own.state == "running").then(|| Err(why.to_owned()))
}

/// What Patroni's answer to the request means. `None` if the primary may still move.
pub(super) fn outcome(answer: Result<String, PatroniError>) -> Option<Result<(), String>> {
    let error = match answer {
        Ok(_) => return Some(Ok(())),
        Err(error) => error,
    };
    let PatroniError::Refused { status, answer, .. } = &error else {
        let never_sent =
            matches!(&error, PatroniError::Silent { source, .. } if source.is_connect());
        return never_sent.then(|| Err(chain(&error).to_string()));
    };
    let why = match (*status, answer.as_str()) {
        (StatusCode::SERVICE_UNAVAILABLE, text) if text.contains("Switchover failed") => format!(
            "it tried and gave up, and did not demote the primary ({}); the reason is in the log of Patroni there",
            one_line(text)
        ),
        // The move may take long, or the store may have the request although its answer was lost.
        (StatusCode::SERVICE_UNAVAILABLE, _) => return None,
        (_, text) if text.contains("sync_standby") => {
            "it is not the synchronous standby; look at: patronictl list".to_owned()
        }
        (_, text) if text.contains("leader name does not match") => {
            "another member has become the leader".to_owned()
        }
        _ => chain(&error).to_string(),
    };
    Some(Err(why))
}
