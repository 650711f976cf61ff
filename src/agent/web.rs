//! Metrics, health and roles over HTTP, for monitoring and load balancers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::get,
    serve::Listener,
};
use nix::sys::socket::{setsockopt, sockopt};
use pgcm_system::{printable::one_line, span::millis};
use slog::{Logger, info};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

use crate::{agent::counted::Counted, model::WrittenTimeline};

/// The most open HTTP connections; further clients wait. Anybody may connect, and the agent needs file descriptors.
const CONNECTIONS: usize = 128;
/// After this many seconds without a packet, the kernel finds out whether a client is still there.
const KEEPALIVE_S: u32 = 10;

/// A listener that accepts no more connections at a time than it has `places`.
struct LimitedListener {
    listener: TcpListener,
    places: Arc<Semaphore>,
}

impl Listener for LimitedListener {
    type Io = Counted<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        let Ok(place) = Arc::clone(&self.places).acquire_owned().await else {
            return std::future::pending().await;
        };
        let (stream, client) = Listener::accept(&mut self.listener).await;
        let _ = setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_S).and(setsockopt(
            &stream,
            sockopt::KeepAlive,
            &true,
        ));
        (Counted::new(stream, place), client)
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The role of this node, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Primary,
    Standby,
    /// A standby that clients shall not read from.
    Reserved,
    /// Neither a primary nor a standby, or unknown.
    None,
}

/// The source of an agent's HTTP answers, which are computed for each request.
#[tonic::async_trait]
pub trait Page: Send + Sync + 'static {
    /// Metrics in Prometheus' text format. One of them tells whether this agent `is_healthy`.
    fn metrics(&self, is_healthy: bool) -> String;
    /// Whether this agent works. The error is the problem that `pgcm status` shows too.
    async fn health(&self) -> Result<(), String>;
    fn role(&self) -> Role;
    /// Whether the Postgres of this node accepts writes now. `None` if it does not answer.
    async fn is_writable(&self) -> Option<bool> {
        None
    }
    /// The system identifier and the timeline of this node's Postgres, if its [`Self::role`] is primary.
    fn written_timeline(&self) -> Option<WrittenTimeline> {
        None
    }
    /// The port of this node's Postgres, and after how long supervise stops it if the cluster manager is silent.
    fn fences_in(&self) -> Option<(u16, Duration)> {
        None
    }
}

/// Serves `/metrics`, `/health`, `/primary`, `/standby`, `/writable`, `/timeline` and `/fences-in/PORT`.
///
/// `/health` answers 200 if everything works, and 503 with the reason otherwise. An unreachable etcd is such a reason.
/// It is for monitoring: clients are still served, so a load balancer should check PgBouncer itself instead. `/primary`
/// and `/standby` answer 200 on a node of that role and 503 elsewhere.
pub async fn serve(listener: TcpListener, page: Arc<dyn Page>, log: Logger) {
    let address =
        listener.local_addr().map_or_else(|_| "?".to_owned(), |a: SocketAddr| a.to_string());
    info!(log, "serving metrics, health and roles"; "event" => "web.listen", "address" => address);
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/health", get(health))
        .route("/primary", get(|state| role(state, Role::Primary)))
        .route("/standby", get(|state| role(state, Role::Standby)))
        .route("/writable", get(writable))
        .route("/timeline", get(timeline))
        .route("/fences-in/{port}", get(fences_in))
        .with_state(page);
    let limited = LimitedListener { listener, places: Arc::new(Semaphore::new(CONNECTIONS)) };
    // axum retries failed accepts, so this never ends by itself.
    let _ = axum::serve(limited, router).await;
}

async fn metrics(State(page): State<Arc<dyn Page>>) -> String {
    let health = page.health().await;
    page.metrics(health.is_ok())
}

async fn health(State(page): State<Arc<dyn Page>>) -> (StatusCode, String) {
    match page.health().await {
        Ok(()) => (StatusCode::OK, "healthy\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", one_line(&why))),
    }
}

async fn role(State(page): State<Arc<dyn Page>>, wanted: Role) -> (StatusCode, &'static str) {
    let role = page.role();
    let code = if role == wanted { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let text = match role {
        Role::Primary => "primary\n",
        Role::Standby => "standby\n",
        Role::Reserved => "standby, not for clients\n",
        Role::None => "none\n",
    };
    (code, text)
}

async fn writable(State(page): State<Arc<dyn Page>>) -> (StatusCode, &'static str) {
    match page.is_writable().await {
        Some(true) => (StatusCode::OK, "yes\n"),
        Some(false) => (StatusCode::SERVICE_UNAVAILABLE, "no\n"),
        None => (StatusCode::BAD_GATEWAY, "no answer from Postgres\n"),
    }
}

async fn timeline(State(page): State<Arc<dyn Page>>) -> (StatusCode, String) {
    match page.written_timeline() {
        Some(it) => (StatusCode::OK, format!("{} {}\n", it.system_identifier, it.timeline)),
        None => (StatusCode::SERVICE_UNAVAILABLE, "not the primary\n".to_owned()),
    }
}

/// Answers with [`Page::fences_in`] in milliseconds, but only for its own port: the machine may have another cluster.
async fn fences_in(
    State(page): State<Arc<dyn Page>>,
    Path(asked): Path<u16>,
) -> (StatusCode, String) {
    match page.fences_in().filter(|(port, _)| *port == asked) {
        Some((_, time)) => (StatusCode::OK, format!("{}\n", millis(time))),
        None => (StatusCode::SERVICE_UNAVAILABLE, "never\n".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_client_beyond_the_limit_is_accepted_when_another_one_has_left() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut limited = LimitedListener { listener, places: Arc::new(Semaphore::new(1)) };
        let first = TcpStream::connect(address).await.expect("connected");
        let second = TcpStream::connect(address).await.expect("connected");
        let (accepted, client) = limited.accept().await;
        assert_eq!(client, first.local_addr().expect("an address"));
        assert!(limited.accept().now_or_never().is_none());
        drop(accepted);
        assert_eq!(limited.accept().await.1, second.local_addr().expect("an address"));
    }
}
