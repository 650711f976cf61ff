//! The etcd members. Each has its own client, and they are tried in turn. A client that balances over all members
//! keeps choosing dead ones (grpc/grpc-rust#2859).

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use etcd_client::{Client, ConnectOptions};
use pgcm_system::error::chain;
use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, timeout},
};

use crate::store::{StoreError, etcd::EtcdOptions};

/// A member that did not answer is asked last for this long. Otherwise a dead machine would delay each call by its
/// time limit.
const SUSPECT: Duration = Duration::from_secs(5);

pub(super) struct Members {
    options: EtcdOptions,
    members: Vec<Member>,
    /// Index of the member that answered last.
    preferred: AtomicUsize,
}

pub(super) struct Member {
    endpoint: String,
    client: Mutex<Option<Client>>,
    disconnects: Notify,
    /// When it last failed to answer a call or a watch. `None` if it has answered since then.
    failed_at: parking_lot::Mutex<Option<Instant>>,
}

impl Member {
    fn at(endpoint: &str) -> Self {
        Self {
            endpoint: endpoint.to_owned(),
            client: Mutex::new(None),
            disconnects: Notify::new(),
            failed_at: parking_lot::Mutex::default(),
        }
    }

    fn has_answered(&self) {
        self.note(None);
    }

    /// From now on the member is asked last for a while, and over a new connection.
    pub(super) async fn has_failed(&self) {
        self.note(Some(Instant::now()));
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

    fn note(&self, failed_at: Option<Instant>) {
        *self.failed_at.lock() = failed_at;
    }

    /// Whether a call to it would probably run into the time limit.
    fn is_suspect(&self) -> bool {
        let failed_at = *self.failed_at.lock();
        failed_at.is_some_and(|at| at.elapsed() < SUSPECT)
    }
}

impl Members {
    pub(super) fn of(options: EtcdOptions) -> Self {
        let members = options.endpoints.iter().map(|endpoint| Member::at(endpoint)).collect();
        Self { options, members, preferred: AtomicUsize::new(0) }
    }

    /// Asks one member after another until one answers.
    pub(super) async fn call<T, F>(
        &self,
        what: &str,
        request: impl Fn(Client) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        self.call_some(what, request).await.map(|(_, value)| value)
    }

    /// Like [`Self::call`], but also returns the member that answered. Members that failed recently are asked last.
    pub(super) async fn call_some<T, F>(
        &self,
        what: &str,
        request: impl Fn(Client) -> F,
    ) -> Result<(&Member, T), StoreError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let mut tried = Vec::new();
        for index in self.turns() {
            let member = &self.members[index];
            // Otherwise its size would add up in every caller, until a thread has no stack left.
            match timeout(self.options.call_timeout, Box::pin(self.ask(member, &request))).await {
                Ok(Ok(value)) => {
                    member.has_answered();
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok((member, value));
                }
                Ok(Err(source)) if !worth_another_member(&source) => {
                    let message = format!("etcd refused to {what}");
                    return Err(StoreError::Refused { message, source: source.into() });
                }
                Ok(Err(error)) => tried.push(self.failure(member, &error)),
                Err(_) => tried.push(silence(member, self.options.call_timeout)),
            }
            member.has_failed().await;
        }
        let message = format!("no etcd member answered ({}){}", tried.join("; "), hint(&tried));
        Err(StoreError::Unreachable { message, tried })
    }

    pub(super) fn count(&self) -> usize {
        self.members.len()
    }

    /// The endpoint of the member `index`, and its answer to `request`. `None` if it works, but refuses. It is asked
    /// twice.
    ///
    /// # Errors
    /// The reason if the member does not work.
    pub(super) async fn answer<T, F>(
        &self,
        index: usize,
        request: impl Fn(Client) -> F,
    ) -> Result<(&str, Option<T>), String>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let member = &self.members[index];
        let limit = self.options.call_timeout;
        let mut why = String::new();
        for _ in 0..2 {
            why = match timeout(limit, self.ask(member, &request)).await {
                Ok(Err(error)) if worth_another_member(&error) => self.failure(member, &error),
                Ok(answer) => return Ok((&member.endpoint, answer.ok())),
                Err(_) => silence(member, limit),
            };
            // The connection may be broken, or the disk may have stalled briefly.
            member.disconnect().await;
        }
        Err(why)
    }

    pub(super) fn quota_bytes(&self) -> u64 {
        self.options.quota_bytes
    }

    async fn ask<T, F>(
        &self,
        member: &Member,
        request: &impl Fn(Client) -> F,
    ) -> Result<T, etcd_client::Error>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        match request(self.client(member).await?).await {
            // etcd did not process the request, so it is safe to repeat it.
            Err(error) if wants_a_new_token(&error) || met_a_closing_connection(&error) => {
                member.disconnect().await;
                request(self.client(member).await?).await
            }
            answer => answer,
        }
    }

    fn failure(&self, member: &Member, error: &etcd_client::Error) -> String {
        let words = format!("{}: {}", member.endpoint, words(error));
        match self.options.tls.as_ref().and_then(|tls| tls.hint(error)) {
            Some(hint) => format!("{words}, {hint}"),
            None => words,
        }
    }

    async fn client(&self, member: &Member) -> Result<Client, etcd_client::Error> {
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

fn silence(member: &Member, limit: Duration) -> String {
    format!("{}: {SILENCE} {limit:?}", member.endpoint)
}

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
    let mut causes =
        std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let said = status.message();
    match causes.by_ref().last() {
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
        let members = Members::of(EtcdOptions {
            endpoints: ["a", "b", "c"].map(str::to_owned).to_vec(),
            call_timeout: Duration::from_secs(1),
            user: None,
            tls: None,
            quota_bytes: 0,
        });
        members.preferred.store(1, Ordering::Relaxed);
        assert_eq!(members.turns(), [1, 2, 0]);
        members.members[1].has_failed().await;
        assert_eq!(members.turns(), [2, 0, 1]);
        members.members[1].has_answered();
        assert_eq!(members.turns(), [1, 2, 0]);
        members.members[1].note(Instant::now().checked_sub(SUSPECT));
        assert_eq!(members.turns(), [1, 2, 0]);
    }
}
