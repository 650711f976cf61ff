//! The common parts of supervise and proxy: the API, the registration, HTTP, and the shutdown.

use futures_util::{
    FutureExt,
    future::{MaybeDone, maybe_done},
};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use pgcm_system::address::AddressError;
use slog::{Logger, info};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::{
    agent::{
        authority::renewal::Renewal,
        duplicate_name::DuplicateName,
        gate::SharedGate,
        join::Joining,
        monitored::Monitored,
        own_address,
        pause::{LOGIN_LIMIT, Pauser, PauserOptions},
        register::{self, Addresses},
        server::{self, Api, ApiError, ApiOptions, Parts},
        supervise::remote::RemoteError,
        web::{self, Page},
    },
    checks::safeguards,
    config::Config,
    exit::Exit,
    manager::ManagerError,
    metrics::Metrics,
    model::{AgentKind, Registration},
    pgbouncer::exclusive::{self, Exclusive, InUse},
    shutdown::Tasks,
    store::Store,
    tls::Certificates,
    wiring::{self, Identity, PartsError},
};

/// How long a pause may continue after a signal. Together with the rest of the shutdown this is less than
/// `TimeoutStopSec` of the units.
const DRAIN: Duration = Duration::from_secs(12);
/// How long running tasks may take to end after a signal.
const GRACE: Duration = Duration::from_secs(10);

/// How often supervise looks for expired leases, if the store does not end them itself. They can end this much too late.
const SWEEP: Duration = Duration::from_secs(4);
/// The same for proxies. There are many, and they are needed for it only while no supervise runs.
const PROXY_SWEEP: Duration = Duration::from_secs(30);

/// Why a daemon cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DaemonError {
    #[error(transparent)]
    Parts(#[from] PartsError),
    #[error(transparent)]
    InUse(#[from] InUse),
    #[error("cannot serve the API")]
    Api(#[from] ApiError),
    #[error(transparent)]
    Manager(ManagerError),
    #[error(transparent)]
    Postgres(#[from] RemoteError),
    #[error(
        "cannot serve metrics and health on {address}; is another pgcm running, or the port taken?"
    )]
    Web { address: SocketAddr, source: io::Error },
}

impl DaemonError {
    /// The exit code. A valid configuration may still fail now, for example because a port is in use.
    pub(crate) fn exit(&self) -> Exit {
        let is_outside = match self {
            Self::InUse(_)
            | Self::Parts(PartsError::NoAddress(
                AddressError::Resolve { .. } | AddressError::NoneIn(_),
            ))
            | Self::Postgres(RemoteError::NoAddress(AddressError::Resolve { .. })) => true,
            Self::Api(ApiError::Listen { source, .. }) | Self::Web { source, .. } => {
                source.kind() == io::ErrorKind::AddrInUse
            }
            _ => false,
        };
        if is_outside { Exit::Unreachable } else { Exit::Usage }
    }
}

/// A running supervise or proxy: its tasks, which all end together, and what they share.
pub(crate) struct Daemon {
    pub(crate) identity: Identity,
    /// The address of this machine. It can change.
    pub(crate) address: watch::Receiver<IpAddr>,
    /// The address of the Postgres that supervise watches, which can be on another machine.
    pub(crate) postgres: watch::Receiver<IpAddr>,
    _exclusive: Exclusive,
    pub(crate) store: Arc<Store>,
    /// Pauses the PgBouncer processes of this machine.
    pub(crate) pauser: Arc<Pauser>,
    recovery: Recovery,
    pub(crate) gate: SharedGate,
    pub(crate) stop: CancellationToken,
    /// Operations of this daemon read it while they hold clients.
    pub(crate) at_work: Arc<tokio::sync::RwLock<()>>,
    pub(crate) log: Logger,
    kind: AgentKind,
    pub(crate) certificates: Arc<Certificates>,
    /// The gRPC API, once it is served. The HTTP health check gets its answer from it too.
    api: Arc<OnceLock<Api>>,
    tasks: Tasks,
}

impl Daemon {
    pub(crate) async fn new(
        config: &Config,
        kind: AgentKind,
        log: Logger,
    ) -> Result<Self, DaemonError> {
        // This comes before the recovery, which would resume the clients of another cluster.
        let sockets = &config.pgbouncer.admin_sockets;
        let exclusive =
            Exclusive::lock(Path::new(exclusive::DIRECTORY), kind, sockets, &log).await?;
        let stop = CancellationToken::new();
        let gate = SharedGate::default();
        let pauser = pauser(config, kind, &gate, &log);
        let store = wiring::store(config);
        let recovery = recover(&pauser, store.as_ref().ok(), config.call_timeout().get());
        let parts = async {
            let identity = wiring::identity(config).await?;
            Ok::<_, DaemonError>((store?, identity))
        };
        let (store, identity) = match parts.await {
            Ok(parts) => parts,
            Err(error) => {
                recovery.await;
                return Err(error);
            }
        };
        info!(log, "starting"; "event" => "daemon.start", "kind" => %kind,
            "host" => &identity.name, "address" => %identity.address,
            "version" => crate::version::get(), "config" => %config.source.path.display(),
            "config_sha256" => &config.source.sha256);
        // Publishing and following the primary work without certificates.
        let certificates = wiring::certificates(config, &identity.name, log.clone());
        let files = wiring::certificate_files(config);
        let renewal = Renewal { files, kind, store: Arc::clone(&store), log: log.clone() };
        let (current, address) = watch::channel(identity.address);
        let (config, name) = (config.clone(), identity.name.clone());
        let follow_address = own_address::follow(current, config, name, log.clone());
        let mut daemon = Self {
            identity,
            postgres: address.clone(),
            address,
            _exclusive: exclusive,
            store,
            pauser,
            recovery,
            gate,
            certificates,
            api: Arc::default(),
            at_work: Arc::default(),
            stop,
            log,
            kind,
            tasks: Tasks::default(),
        };
        daemon.spawn_until_stop("address", follow_address);
        let interval = if kind == AgentKind::Supervise { SWEEP } else { PROXY_SWEEP };
        daemon.spawn_until_stop(
            "store",
            Arc::clone(&daemon.store).maintain(interval, daemon.log.clone()),
        );
        daemon.spawn_until_stop("renewal", renewal.run());
        Ok(daemon)
    }

    /// The health of this agent, and the metrics that all agents have.
    pub(crate) fn monitored(&self, metrics: &Metrics) -> Monitored {
        Monitored::new(self.certificates.clone(), self.api.clone(), metrics)
    }

    /// Starts a task that never ends by itself, and has nothing to clean up. It is dropped when the daemon stops.
    pub(crate) fn spawn_until_stop(
        &mut self,
        name: &'static str,
        task: impl Future + Send + 'static,
    ) {
        let stop = self.stop.clone();
        self.spawn(name, async move { drop(stop.run_until_cancelled(task).await) });
    }

    /// Starts a task that cleans up and ends by itself when `stop` is cancelled.
    pub(crate) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks.spawn(name, task);
    }

    /// Serves the API at `listen` and registers this agent.
    pub(crate) async fn serve_api(
        &mut self,
        config: &Config,
        listen: SocketAddr,
        parts: Parts,
    ) -> Result<(), DaemonError> {
        (&mut self.recovery).await;
        let Identity { name, address } = self.identity.clone();
        let listener = server::bind(listen).await?;
        let bound = listener.local_addr().unwrap_or(listen);
        // An API that listens only on loopback is reachable only there.
        let is_local = bound.ip().is_loopback();
        let reached = if is_local { bound.ip() } else { address };
        let reached_at = if is_local { watch::channel(reached).1 } else { self.address.clone() };
        let registration = Registration {
            host: name.clone(),
            kind: self.kind,
            api: SocketAddr::new(reached, bound.port()),
            version: crate::version::get().to_owned(),
            postgres: None,
        };
        let (own, registration) = watch::channel(registration);
        if let Some((pauser, follower)) = parts.pauser.clone().zip(parts.follower.clone()) {
            let (store, log) = (Arc::clone(&self.store), self.log.clone());
            let joining =
                Joining { store, pauser, follower, registration: registration.clone(), log };
            let held = joining.begin().await;
            let at_start = joining.clone().run(held);
            self.spawn_until_stop("join", at_start.then(|()| joining.end_abandoned_pauses()));
        }
        let ttl = config.api.registration_ttl.get();
        let (duplicate, seen) = watch::channel(None);
        let duplicate_name = Some(DuplicateName { own: registration, duplicate: seen, ttl });
        let (kind, certificates) = (self.kind, self.certificates.clone());
        let suggestion = safeguards::setting(config, kind);
        let options = ApiOptions { host: name, kind, certificates, duplicate_name, suggestion };
        let api = Api::new(options, parts, self.log.clone());
        let _ = self.api.set(api.clone());
        let (stop, log) = (self.stop.clone(), self.log.clone());
        self.spawn("api", server::run(listener, api, stop, log));
        let (store, stop, log) = (Arc::clone(&self.store), self.stop.clone(), self.log.clone());
        let postgres = (self.kind == AgentKind::Supervise).then(|| self.postgres.clone());
        let addresses = Addresses { api: reached_at, postgres };
        let registered = register::run(store, own, addresses, ttl, duplicate, stop, log);
        self.spawn("registration", registered);
        Ok(())
    }

    /// Serves metrics, health and roles at `listen`, unless that is empty.
    pub(crate) async fn serve_web(
        &mut self,
        listen: &str,
        page: Arc<dyn Page>,
    ) -> Result<(), DaemonError> {
        let Ok(address) = listen.parse::<SocketAddr>() else { return Ok(()) };
        let listener = match TcpListener::bind(address).await {
            Ok(listener) => listener,
            Err(source) => {
                (&mut self.recovery).await;
                return Err(DaemonError::Web { address, source });
            }
        };
        self.spawn_until_stop("web", web::serve(listener, page, self.log.clone()));
        Ok(())
    }

    /// Runs until a signal and then ends all tasks. Returns whether a signal was the cause.
    ///
    /// If clients are paused at that time, the pause continues until its owner ends it, for at most [`DRAIN`]. If this
    /// agent resumed them itself, their queries would run in the middle of a move.
    pub(crate) async fn run(self) -> bool {
        let pauser = &self.pauser;
        let flowing = async {
            let drained = async {
                drop(self.at_work.write().await);
                pauser.drain().await;
            };
            let _ = tokio::time::timeout(DRAIN, drained).await;
            pauser.stop().await;
        };
        let signalled = self.tasks.run(&self.log, self.stop, flowing, GRACE).await;
        // In case the wait was cut short or a task has ended.
        pauser.stop().await;
        signalled
    }
}

fn pauser(config: &Config, kind: AgentKind, gate: &SharedGate, log: &Logger) -> Arc<Pauser> {
    let file = |socket: &Path, ending| {
        exclusive::file(Path::new(exclusive::DIRECTORY), kind, socket, ending)
    };
    let consoles = wiring::consoles(config).into_iter().map(|console| {
        let overrides = file(console.socket(), "settings");
        console.with_overrides(overrides)
    });
    let options = PauserOptions {
        held_file: config.pgbouncer.admin_sockets.first().map(|it| file(it, "held")),
        consoles: consoles.collect(),
        login_limit: LOGIN_LIMIT,
        resume_limit: config.failover.resume_timeout.get(),
        adopt_ceiling: config.failover.pause_expiry.get(),
    };
    Arc::new(Pauser::new(options, gate.clone(), log.clone()))
}

/// The task that ends a pause without an owner. Publishing and rendering do not wait for it. The daemon does, before it
/// joins another pause, and before it exits because it cannot start: clients may be paused.
///
/// It is done when the first try to resume such a pause is over, and may be awaited again after that.
type Recovery = MaybeDone<JoinHandle<()>>;

/// Starts the task that ends a pause of an earlier process. Without the `store`, nobody knows who owns a pause.
fn recover(pauser: &Arc<Pauser>, store: Option<&Arc<Store>>, limit: Duration) -> Recovery {
    let (pauser, store) = (Arc::clone(pauser), store.map(|it| it.shared()));
    maybe_done(tokio::spawn(async move {
        match store {
            Some(store) => pauser.recover_from(&store, limit).await,
            None => pauser.recover(None).await,
        }
    }))
}

/// Parses an address that `config::check` has accepted.
pub(crate) fn listen(address: &str) -> SocketAddr {
    address.parse().unwrap_or_else(|_| SocketAddr::from(([127, 0, 0, 1], 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_somebody_has_to_write_otherwise_is_a_wrong_configuration() {
        let host = || "pg01".to_owned();
        let no_address = |error| DaemonError::Parts(PartsError::NoAddress(error));
        let listen = |kind: io::ErrorKind| {
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let api = DaemonError::Api(ApiError::Listen { address, source: kind.into() });
            [api, DaemonError::Web { address, source: kind.into() }]
        };
        let resolve = AddressError::Resolve { host: host(), source: io::ErrorKind::Other.into() };
        assert_eq!(no_address(resolve).exit(), Exit::Unreachable);
        let several = AddressError::NotOne { host: host(), found: "10.0.0.1, 10.0.0.2".to_owned() };
        assert_eq!(no_address(several).exit(), Exit::Usage);
        for (kind, expected) in [
            (io::ErrorKind::AddrInUse, Exit::Unreachable),
            (io::ErrorKind::PermissionDenied, Exit::Usage),
        ] {
            assert_eq!(listen(kind).map(|error| error.exit()), [expected; 2]);
        }
    }
}
