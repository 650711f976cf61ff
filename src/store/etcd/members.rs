//! The etcd members. Each has its own client, and they are tried in turn. A client that balances over all members
//! keeps choosing dead ones (grpc/grpc-rust#2859).

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use etcd_client::{Client, ConnectOptions};
use pgcm_system::error::{causes, chain};
use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, timeout},
};

use crate::store::{
    StoreError,
    etcd::{Etcd, EtcdOptions},
};

/// A member that did not answer is asked last for this long. Otherwise a dead machine would delay each call by its
/// time limit.
const SUSPECT: Duration = Duration::from_secs(5);

type Answer<T> = Result<T, etcd_client::Error>;

#[derive(Default)]
pub(super) struct Member {
    pub(super) endpoint: String,
    client: Mutex<Option<Client>>,
    disconnects: Notify,
    /// When it last failed to answer a call or a watch. `None` if it has answered since then.
    failed_at: parking_lot::Mutex<Option<Instant>>,
}

impl Member {
    fn has_answered(&self) {
        *self.failed_at.lock() = None;
    }

    /// From now on the member is asked last for a while, and over a new connection.
    pub(super) async fn has_failed(&self) {
        *self.failed_at.lock() = Some(Instant::now());
        self.disconnect().await;
    }

    /// The next call connects and authenticates again.
    async fn disconnect(&self) {
        *self.client.lock().await = None;
        self.disconnects.notify_waiters();
    }

    /// Returns when calls stop using the present connection.
    pub(super) async fn is_disconnected(&self) {
        self.disconnects.notified().await;
    }

    /// Whether a call to it would probably run into the time limit.
    fn is_suspect(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < SUSPECT)
    }
}

impl Etcd {
    pub fn new(options: EtcdOptions) -> Self {
        let member = |endpoint| Member { endpoint, ..Member::default() };
        let members = options.endpoints.iter().cloned().map(member).collect();
        Self { options, members, preferred: AtomicUsize::new(0) }
    }

    /// Asks one member after another until one answers.
    pub(super) async fn call<T, F: Future<Output = Answer<T>>>(
        &self,
        what: &str,
        request: impl Fn(Client) -> F,
    ) -> Result<T, StoreError> {
        self.call_some(what, request).await.map(|(_, value)| value)
    }

    /// Like [`Self::call`], but also returns the member that answered. Members that failed recently are asked last.
    pub(super) async fn call_some<T, F: Future<Output = Answer<T>>>(
        &self,
        what: &str,
        request: impl Fn(Client) -> F,
    ) -> Result<(&Member, T), StoreError> {
        let mut tried = Vec::new();
        for index in self.turns() {
            let member = &self.members[index];
            match self.ask(member, &request).await {
                Ok(Ok(value)) => {
                    member.has_answered();
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok((member, value));
                }
                Ok(Err(source)) => {
                    let message = format!("etcd refused to {what}");
                    return Err(StoreError::Refused { message, source: source.into() });
                }
                Err(why) => tried.push(why),
            }
            member.has_failed().await;
        }
        let message = format!("no etcd member answered ({}){}", tried.join("; "), hint(&tried));
        Err(StoreError::Unreachable { message, tried })
    }

    /// The answer of `member` to `request`. `None` if it works, but refuses. It is asked twice.
    ///
    /// # Errors
    /// The reason if the member does not work.
    pub(super) async fn answer<T, F: Future<Output = Answer<T>>>(
        &self,
        member: &Member,
        request: impl Fn(Client) -> F,
    ) -> Result<Option<T>, String> {
        let mut why = String::new();
        for _ in 0..2 {
            why = match self.ask(member, &request).await {
                Ok(answer) => return Ok(answer.ok()),
                Err(why) => why,
            };
            // The connection may be broken, or the disk may have stalled briefly.
            member.disconnect().await;
        }
        Err(why)
    }

    /// The answer of `member`, which may be a refusal of the request.
    ///
    /// # Errors
    /// The reason if the member does not work, or does not answer in time.
    async fn ask<T, F: Future<Output = Answer<T>>>(
        &self,
        member: &Member,
        request: &impl Fn(Client) -> F,
    ) -> Result<Answer<T>, String> {
        let asked = async {
            match request(self.client(member).await?).await {
                // etcd did not process the request, so it is safe to repeat it.
                Err(error) if wants_a_new_token(&error) || met_a_closing_connection(&error) => {
                    member.disconnect().await;
                    request(self.client(member).await?).await
                }
                answer => answer,
            }
        };
        let limit = self.options.call_timeout;
        // Without the box, its size would add up in every caller, until a thread has no stack left.
        match timeout(limit, Box::pin(asked)).await {
            Ok(Err(error)) if worth_another_member(&error) => Err(self.failure(member, &error)),
            Ok(answer) => Ok(answer),
            Err(_) => Err(format!("{}: {SILENCE} {limit:?}", member.endpoint)),
        }
    }

    fn failure(&self, member: &Member, error: &etcd_client::Error) -> String {
        let words = format!("{}: {}", member.endpoint, words(error));
        match self.options.tls.as_ref().and_then(|tls| tls.hint(error)) {
            Some(hint) => format!("{words}, {hint}"),
            None => words,
        }
    }

    async fn client(&self, member: &Member) -> Answer<Client> {
        let mut slot = member.client.lock().await;
        if let Some(client) = slot.as_ref() {
            return Ok(client.clone());
        }
        let mut anonymous = ConnectOptions::new()
            .with_connect_timeout(self.options.call_timeout)
            .with_keep_alive(Duration::from_secs(2), Duration::from_secs(2))
            // etcd closes a connection that has only pings for eight seconds.
            .with_keep_alive_while_idle(false)
            .with_require_leader(true);
        if let Some(tls) = &self.options.tls {
            anonymous = anonymous.with_tls(tls.options());
        }
        let options = match &self.options.user {
            Some((name, password)) => anonymous.clone().with_user(name, password),
            None => anonymous.clone(),
        };
        let endpoint = [member.endpoint.as_str()];
        let client = match Client::connect(endpoint, Some(options)).await {
            // Authentication may be switched on or off at different times on each machine.
            Err(error) if says(&error, NO_USERS) => {
                Client::connect(endpoint, Some(anonymous)).await?
            }
            connected => connected?,
        };
        *slot = Some(client.clone());
        Ok(client)
    }

    /// The indexes of the members, in the order in which they are asked.
    fn turns(&self) -> Vec<usize> {
        let first = self.preferred.load(Ordering::Relaxed);
        let count = self.members.len();
        let mut turns: Vec<usize> = (first..first + count).map(|turn| turn % count).collect();
        turns.sort_by_key(|&index| self.members[index].is_suspect());
        turns
    }
}

/// Whether etcd closed the connection before it took the request. It does so if a silent watch has only our pings.
fn met_a_closing_connection(error: &etcd_client::Error) -> bool {
    let words = words(error);
    words.contains("too_many_pings") || words.contains("canceled: connection closed")
}

const SILENCE: &str = "no answer within";

/// What may help, if these are the reasons why members did not answer.
fn hint(reasons: &[String]) -> &'static str {
    if reasons.iter().all(|it| it.contains(SILENCE)) {
        "; if etcd is only slow, raise etcd.call-timeout"
    } else {
        ""
    }
}

/// The error message of a member, or of the connection to it, without the intermediate causes.
fn words(error: &etcd_client::Error) -> String {
    let etcd_client::Error::GRpcStatus(status) = error else { return chain(error).to_string() };
    let said = status.message();
    match causes(status).last() {
        Some(cause) if said.is_empty() => cause.to_string(),
        Some(cause) => format!("{said}: {cause}"),
        None if said.is_empty() => status.code().description().to_owned(),
        None => said.to_owned(),
    }
}

const NO_USERS: &str = "etcdserver: authentication is not enabled";

/// Whether etcd rejected the request because its token is not valid.
///
/// A simple token expires, or is lost when its member restarts. A signed token is valid until a user or role changes.
/// An empty token is valid until authentication is switched on.
fn wants_a_new_token(error: &etcd_client::Error) -> bool {
    [
        "etcdserver: invalid auth token",
        "etcdserver: revision of auth store is old",
        "etcdserver: user name is empty",
    ]
    .iter()
    .any(|message| says(error, message))
}

fn says(error: &etcd_client::Error, message: &str) -> bool {
    matches!(error, etcd_client::Error::GRpcStatus(status) if status.message() == message)
}

/// A member that still receives the data of the others. From etcd 3.6 on, the code says that the request is wrong.
const LEARNS: &str = "etcdserver: rpc not supported for learner";

/// Whether another member might answer, because the problem is not the request itself.
fn worth_another_member(error: &etcd_client::Error) -> bool {
    use tonic::Code;
    match error {
        _ if says(error, LEARNS) => true,
        etcd_client::Error::GRpcStatus(status) => matches!(
            status.code(),
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Unknown
                | Code::Cancelled
                | Code::Internal
                | Code::Unauthenticated
                | Code::ResourceExhausted
        ),
        etcd_client::Error::InvalidArgs(_) | etcd_client::Error::InvalidUri(_) => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd-io/etcd#12985 changed the code.
    #[test]
    fn another_member_is_asked_if_one_only_learns() {
        for (code, message, expected) in [
            (tonic::Code::Unavailable, LEARNS, true),
            (tonic::Code::FailedPrecondition, LEARNS, true),
            (tonic::Code::FailedPrecondition, NO_USERS, false),
        ] {
            let error = etcd_client::Error::GRpcStatus(tonic::Status::new(code, message));
            assert_eq!(worth_another_member(&error), expected, "{code:?} {message}");
        }
    }

    #[tokio::test]
    async fn a_member_that_failed_is_asked_last_for_a_while() {
        let etcd = Etcd::new(EtcdOptions {
            endpoints: ["a", "b", "c"].map(str::to_owned).to_vec(),
            call_timeout: Duration::from_secs(1),
            user: None,
            tls: None,
            quota_bytes: 0,
        });
        etcd.preferred.store(1, Ordering::Relaxed);
        assert_eq!(etcd.turns(), [1, 2, 0]);
        etcd.members[1].has_failed().await;
        assert_eq!(etcd.turns(), [2, 0, 1]);
        etcd.members[1].has_answered();
        assert_eq!(etcd.turns(), [1, 2, 0]);
        *etcd.members[1].failed_at.lock() = Instant::now().checked_sub(SUSPECT);
        assert_eq!(etcd.turns(), [1, 2, 0]);
    }
}
