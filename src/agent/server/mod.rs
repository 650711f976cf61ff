//! The gRPC API of supervise and proxy: `pgcm.v1.Agent`, `pgcm.v1.Authority`, `pgcm.v1.Upgrade`, `grpc.health.v1` and
//! `grpc.reflection.v1`.
//!
//! Callers must show a certificate of the cluster's CA. A call that changes something must also name its attempt and
//! contain a fencing token. All arguments are checked before anything is changed.

pub mod answer;
pub mod argument;
pub mod caller;
pub mod incoming;
pub mod look;
pub mod service;
pub mod tasks;
#[cfg(test)]
pub(crate) mod tests;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use pgcm_system::error::chain;
use slog::{Logger, info};
use tokio::{net::TcpListener, sync::Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Status, service::Routes, transport::Server};

use crate::{
    agent::{
        authority::Authority, checks::Checks, duplicate_name::DuplicateName, gate::SharedGate,
        mover::Mover, pause::Pauser, proxy::follow::Follower, server::look::SharedAnswers,
        supervise::publish::Promotion,
    },
    checks::certificate,
    model::{AgentKind, ClusterView, Finding, Health},
    pgbouncer::shown::Blocker,
    rpc::pb,
    tls::Certificates,
};

/// The longest pause or wait that a caller may request.
pub const CEILING: Duration = Duration::from_secs(600);

/// The number of changing calls that can run at the same time. Calls whose callers have disconnected count too.
const CONCURRENT_CALLS: usize = 64;

/// The identity of this agent in its API, and the findings about its own setup.
pub struct ApiOptions {
    pub host: String,
    pub kind: AgentKind,
    pub certificates: Arc<Certificates>,
    pub duplicate_name: Option<DuplicateName>,
    /// The suggestion to turn on a safeguard that is off in this agent's configuration.
    pub suggestion: Option<Finding>,
}

/// Returns the latest view of the cluster, if there is one.
pub type LatestView = Arc<dyn Fn() -> Option<ClusterView> + Send + Sync>;

/// The components that this agent has. A call that needs a missing component is rejected with a message.
#[derive(Clone)]
pub struct Parts {
    pub pauser: Option<Arc<Pauser>>,
    pub follower: Option<Arc<Follower>>,
    pub mover: Option<Arc<Mover>>,
    pub promotion: Option<Promotion>,
    pub authority: Option<Arc<Authority>>,
    pub tasks: Option<tasks::Tasks>,
    pub checks: Arc<dyn Checks>,
    pub view: Option<LatestView>,
    /// Rejects stale fencing tokens. It is shared with all other code that sees tokens.
    pub gate: SharedGate,
}

/// The implementation of `pgcm.v1.Agent`.
#[derive(Clone)]
pub struct Api {
    options: Arc<ApiOptions>,
    parts: Parts,
    questions: Arc<Questions>,
    changes: Arc<Semaphore>,
    log: Logger,
}

/// The shared answers to calls that change nothing, but are expensive to answer.
#[derive(Default)]
struct Questions {
    health: SharedAnswers<(), Health>,
    checks: SharedAnswers<pb::CheckRequest, pb::CheckResponse>,
    blockers: SharedAnswers<(), Vec<Blocker>>,
    activity: SharedAnswers<(), pb::ActivityResponse>,
}

impl Api {
    pub fn new(options: ApiOptions, parts: Parts, log: Logger) -> Self {
        Self {
            options: Arc::new(options),
            parts,
            questions: Arc::default(),
            changes: Arc::new(Semaphore::new(CONCURRENT_CALLS)),
            log,
        }
    }

    /// This agent's health. Several callers at the same time share one answer.
    ///
    /// # Errors
    /// If there is no answer in time.
    pub async fn look(&self) -> Result<Health, Status> {
        let checks = self.parts.checks.clone();
        let look = async move { checks.health().await };
        let mut found = self.questions.health.ask((), look).await?;
        let components = &mut found.components;
        components.extend(self.options.duplicate_name.iter().filter_map(DuplicateName::component));
        components.extend(self.parts.pauser.as_ref().and_then(|it| it.status().borrow().overdue()));
        components.push(certificate::health(&self.options.certificates));
        found.suggestions.extend(self.options.suggestion.clone());
        Ok(found)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("cannot listen on {address}; is another pgcm running, or is the port in use?")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("the gRPC server ended")]
    Serve(#[source] tonic::transport::Error),
    #[error("cannot describe the API for reflection")]
    Reflection(#[source] tonic_reflection::server::Error),
}

/// Opens the socket of the API.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, ApiError> {
    TcpListener::bind(address).await.map_err(|source| ApiError::Listen { address, source })
}

/// Serves `api` on `listener` until `stop`. Running calls then have a short time to finish.
///
/// # Errors
/// [`ApiError`] if the server cannot start, or if it ends without `stop`.
pub async fn serve(
    listener: TcpListener,
    api: Api,
    stop: CancellationToken,
    log: Logger,
) -> Result<(), ApiError> {
    const KEEPALIVE: Duration = Duration::from_secs(10);
    const DRAIN: Duration = Duration::from_secs(2);
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(pb::DESCRIPTOR)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(ApiError::Reflection)?;
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<pb::agent_server::AgentServer<Api>>().await;
    info!(log, "serving the API"; "event" => "api.serve.begin",
        "address" => listener.local_addr().map_or_else(|_| "?".to_owned(), |a| a.to_string()));
    let certificates = api.options.certificates.clone();
    let (authority, tasks) = (api.parts.authority.clone(), api.parts.tasks.clone());
    let admit = axum::middleware::from_fn_with_state(authority.is_some(), caller::admit);
    let mut services = Routes::new(health_service)
        .add_service(reflection)
        .add_service(pb::agent_server::AgentServer::new(api));
    if let Some(authority) = authority.map(pb::authority_server::AuthorityServer::from_arc) {
        // Strangers may send these.
        services = services.add_service(authority.max_decoding_message_size(64 << 10));
    }
    if let Some(tasks) = tasks {
        services = services.add_service(pb::upgrade_server::UpgradeServer::new(tasks));
    }
    let guarded = services.into_axum_router().layer(admit);
    let serving = Server::builder()
        // Each call has its own limit. This one catches calls that forgot theirs.
        .timeout(CEILING + Duration::from_secs(60))
        .concurrency_limit_per_connection(CONCURRENT_CALLS)
        .max_concurrent_streams(u32::try_from(CONCURRENT_CALLS).ok())
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .add_routes(Routes::from(guarded))
        .serve_with_incoming_shutdown(incoming::incoming(listener, certificates, log), {
            let stop = stop.clone();
            async move { stop.cancelled().await }
        });
    tokio::select! {
        served = serving => served.map_err(ApiError::Serve),
        () = async { stop.cancelled().await; tokio::time::sleep(DRAIN).await } => Ok(()),
    }
}

/// Runs [`serve`] as a task of a daemon, and logs an error.
pub async fn run(listener: TcpListener, api: Api, stop: CancellationToken, log: Logger) {
    if let Err(error) = serve(listener, api, stop, log.clone()).await {
        slog::error!(log, "the API is no longer served";
            "event" => "api.serve.fail", "error" => %chain(&error));
    }
}
