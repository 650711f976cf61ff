//! The client of one agent. It has one method for each call, and each call has a time limit.

use std::{future::Future, io, sync::Arc, time::Duration};

use pgcm_postgres::terminated::Terminated;
use pgcm_system::{
    clock,
    error::{causes, chain},
    printable::{from_json, one_line},
    span::millis,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;
use tokio_rustls::rustls::{self, CertificateError as Verdict};
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::{
    model::{
        Ahead, Exchange,
        rollout::{Answer, Order},
    },
    rpc::{
        BUSY, REASON, STALE_TOKEN,
        answer::printable,
        convert::all,
        pb::{self, upgrade_client::UpgradeClient},
    },
    tls::Certificates,
};

/// How to connect to agents.
#[derive(Debug, Clone)]
pub struct PeerOptions {
    /// Time limit for opening a connection.
    pub connect_limit: Duration,
    /// The certificate that we show to agents, and the CA that their certificates must come from.
    pub certificates: Arc<Certificates>,
}

/// Why a call to an agent failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("{agent} cannot be reached: {reason}")]
    Unreachable { agent: String, reason: String },
    #[error("{agent} refused to {what}: {message}")]
    Refused { agent: String, what: &'static str, message: String },
    #[error("{agent} refused to {what}: {message}")]
    Stale { agent: String, what: &'static str, message: String },
    #[error("{agent} did not {what} within {limit:?}")]
    TimedOut { agent: String, what: &'static str, limit: Duration },
    #[error("{agent} could not {what}, because it is in use: {message}")]
    Busy { agent: String, what: &'static str, message: String },
    #[error("{agent} does not accept our certificate: {message}")]
    Unauthenticated { agent: String, message: String },
    /// We sent nothing except the expected host name.
    #[error("another machine answers at the address of {agent}: {reason}")]
    OtherHost { agent: String, reason: String },
    #[error("cannot call {agent}: {reason}")]
    Certificate { agent: String, reason: String },
    #[error("`{authority}` is not an agent's address; give host:port such as pg01:8080")]
    Address { authority: String },
}

/// One agent. It connects at the first call, and again after the connection is lost.
#[derive(Debug, Clone)]
pub struct Peer {
    name: String,
    channel: Channel,
}

impl Peer {
    /// The agent that is shown to users as `name`, at `authority` (`host:port`). The server must have a certificate
    /// for `host`. Call this inside a runtime.
    ///
    /// # Errors
    /// If `authority` is not an address, or if this machine has no certificate that agents accept.
    pub fn new(
        name: &str,
        authority: &str,
        host: &str,
        options: &PeerOptions,
    ) -> Result<Self, PeerError> {
        const KEEPALIVE: Duration = Duration::from_secs(2);
        let not_an_address = || PeerError::Address { authority: authority.to_owned() };
        let unusable = |reason| PeerError::Certificate { agent: name.to_owned(), reason };
        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let certificates = options.certificates.for_calls();
        let certificates = certificates.map_err(|error| unusable(chain(&error).to_string()))?;
        let endpoint = Endpoint::from_shared(format!("https://{authority}"))
            .ok()
            .filter(|_| port.is_some())
            .ok_or_else(not_an_address)?
            .tls_config(certificates.client(host))
            .map_err(|error| unusable(chain(&error).to_string()))?
            .connect_timeout(options.connect_limit)
            .tcp_nodelay(true)
            .tcp_keepalive(Some(KEEPALIVE))
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true);
        Ok(Self { name: name.to_owned(), channel: endpoint.connect_lazy() })
    }

    /// The generated gRPC client.
    pub fn client(&self) -> pb::agent_client::AgentClient<Channel> {
        pb::agent_client::AgentClient::new(self.channel.clone())
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Like [`Self::health`]. Also returns how far the agent's clock is ahead of ours, if the agent reports its time.
    pub async fn health_and_clock(
        &self,
        limit: Duration,
    ) -> Result<(pb::HealthResponse, Option<Ahead>), PeerError> {
        let asked = clock::unix_ms();
        let health = self.health(limit).await?;
        let (received, answered) = (health.received_unix_ms, health.answered_unix_ms);
        let ahead = Ahead::of(Exchange { asked, received, answered, heard: clock::unix_ms() });
        Ok((health, ahead))
    }

    pub async fn health(&self, limit: Duration) -> Result<pb::HealthResponse, PeerError> {
        let request = pb::HealthRequest {};
        self.within("report its health", limit, self.client().health(request)).await
    }

    pub async fn check(
        &self,
        request: pb::CheckRequest,
        limit: Duration,
    ) -> Result<pb::CheckResponse, PeerError> {
        let request = pb::CheckRequest { answer_within_ms: millis(limit), ..request };
        self.within("run its checks", limit, self.client().check(request)).await
    }

    /// Pauses clients. Returns the number of paused PgBouncers.
    pub async fn pause(
        &self,
        request: pb::PauseRequest,
        limit: Duration,
    ) -> Result<u32, PeerError> {
        Ok(self.within(super::PAUSE, limit, self.client().pause(request)).await?.paused)
    }

    pub async fn hold(&self, request: pb::HoldRequest, limit: Duration) -> Result<(), PeerError> {
        self.within("pause single databases", limit, self.client().hold(request)).await.map(drop)
    }

    pub async fn resume(
        &self,
        request: pb::ResumeRequest,
        limit: Duration,
    ) -> Result<(), PeerError> {
        self.within("resume", limit, self.client().resume(request)).await.map(drop)
    }

    pub async fn activity(&self, limit: Duration) -> Result<pb::ActivityResponse, PeerError> {
        self.within(
            "report what its clients do",
            limit,
            self.client().activity(pb::ActivityRequest {}),
        )
        .await
    }

    pub async fn disconnect(
        &self,
        request: pb::DisconnectRequest,
        limit: Duration,
    ) -> Result<pb::DisconnectResponse, PeerError> {
        self.within("disconnect idle sessions", limit, self.client().disconnect(request)).await
    }

    /// Returns once the agent's PgBouncers use the address of the request, and whether it has also resumed their clients.
    pub async fn follow(
        &self,
        request: pb::FollowRequest,
        limit: Duration,
    ) -> Result<bool, PeerError> {
        Ok(self
            .within("follow the new primary", limit, self.client().follow(request))
            .await?
            .resumed)
    }

    /// The server connections that the agent's PgBouncers are using.
    pub async fn blockers(&self, limit: Duration) -> Result<Vec<pb::Backend>, PeerError> {
        let request = pb::BlockersRequest {};
        let what = "list its open transactions";
        Ok(self.within(what, limit, self.client().blockers(request)).await?.backends)
    }

    /// Ends those of `backends` whose transaction has been open for at least `min_age`. Returns the ended
    /// transactions.
    pub async fn terminate(
        &self,
        attempt: pb::Attempt,
        backends: Vec<pb::Backend>,
        min_age: Duration,
        limit: Duration,
    ) -> Result<Vec<Terminated>, PeerError> {
        // The agent rejects 0, because that could mean that the field was forgotten.
        let min_age_ms = millis(min_age).max(1);
        let request = pb::TerminateRequest { attempt: Some(attempt), backends, min_age_ms };
        let what = "terminate transactions";
        let answer = self.within(what, limit, self.client().terminate(request)).await?;
        Ok(all(answer.terminated))
    }

    /// What the clients of the last pause went through, as soon as they are served or the `timeout` is over.
    pub async fn served(
        &self,
        attempt: pb::Attempt,
        timeout: Duration,
        limit: Duration,
    ) -> Result<pb::ServedResponse, PeerError> {
        let request = pb::ServedRequest { attempt: Some(attempt), timeout_ms: millis(timeout) };
        self.within("report the wait of its clients", limit, self.client().served(request)).await
    }

    /// The time of a call that costs the agent nothing. Call it when the connection is open. `None` without an answer.
    pub async fn round_trip(&self, limit: Duration) -> Option<Duration> {
        let (mut client, begun) = (HealthClient::new(self.channel.clone()), Instant::now());
        tokio::time::timeout(limit, client.check(HealthCheckRequest::default()))
            .await
            .ok()?
            .ok()?;
        Some(begun.elapsed())
    }

    /// Has root on the agent's node do a task of a major upgrade.
    pub async fn task(&self, order: &Order, limit: Duration) -> Result<Answer, PeerError> {
        let (what, mut client) =
            ("do its part of the upgrade", UpgradeClient::new(self.channel.clone()));
        let request = pb::TaskRequest { order: serde_json::to_string(order).unwrap_or_default() };
        let answer = self.within(what, limit, client.task(request)).await?.answer;
        from_json(&answer).map_err(|error| self.refused(what, error))
    }

    pub(super) async fn within<T: Serialize + DeserializeOwned>(
        &self,
        what: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, PeerError> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(answer)) => {
                printable(answer.into_inner()).map_err(|error| self.refused(what, error))
            }
            Ok(Err(status)) => Err(self.error(what, limit, &status)),
            Err(_) => Err(PeerError::TimedOut { agent: self.name.clone(), what, limit }),
        }
    }

    fn error(&self, what: &'static str, limit: Duration, status: &Status) -> PeerError {
        let agent = self.name.clone();
        let message = one_line(status.message()).into_owned();
        match status.metadata().get(REASON).and_then(|reason| reason.to_str().ok()) {
            Some(STALE_TOKEN) => return PeerError::Stale { agent, what, message },
            Some(BUSY) => return PeerError::Busy { agent, what, message },
            _ => {}
        }
        if let Some(error) = tls_error(status) {
            return refused_by_tls(agent, error);
        }
        match status.code() {
            Code::Unavailable | Code::Unknown | Code::Cancelled => {
                let mut reason = innermost(status);
                // An agent without certificates closes each connection.
                if reason == "tls handshake eof" {
                    reason.push_str(
                        ", so it probably cannot read its certificates; run on that machine: \
                         runuser -u postgres -- pgcm check-config",
                    );
                }
                PeerError::Unreachable { agent, reason }
            }
            Code::DeadlineExceeded => PeerError::TimedOut { agent, what, limit },
            Code::Unauthenticated => PeerError::Unauthenticated { agent, message },
            _ => PeerError::Refused { agent, what, message },
        }
    }

    pub(super) fn refused(&self, what: &'static str, message: impl ToString) -> PeerError {
        PeerError::Refused { agent: self.name.clone(), what, message: message.to_string() }
    }
}

/// The TLS error, if that is why there is no answer.
pub(super) fn tls_error(status: &Status) -> Option<&rustls::Error> {
    // For an IO error, `source` skips the error inside it. So look at that one too.
    causes(status).find_map(|it| it.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
}

fn refused_by_tls(agent: String, error: &rustls::Error) -> PeerError {
    match error {
        rustls::Error::InvalidCertificate(
            Verdict::NotValidForName | Verdict::NotValidForNameContext { .. },
        ) => PeerError::OtherHost { agent, reason: error.to_string() },
        rustls::Error::InvalidCertificate(Verdict::UnknownIssuer | Verdict::BadSignature) => {
            let reason = "its certificate and ours are from different CAs; run on both machines: pgcm check-config";
            PeerError::Unreachable { agent, reason: reason.to_owned() }
        }
        rustls::Error::InvalidCertificate(_) => {
            let reason = format!("{error}; run on that machine: pgcm check-config");
            PeerError::Unreachable { agent, reason }
        }
        rustls::Error::AlertReceived(_) => {
            let message = format!("{error}; run on this machine: pgcm check-config");
            PeerError::Unauthenticated { agent, message }
        }
        _ => PeerError::Unreachable { agent, reason: error.to_string() },
    }
}

/// The host of `host:port`.
pub fn host_of(authority: &str) -> &str {
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// The most detailed cause. tonic's own message is only "transport error".
pub(super) fn innermost(status: &Status) -> String {
    let words = causes(status).last().map_or(status.message().to_owned(), ToString::to_string);
    one_line(&words).into_owned()
}
