//! `pgcm supervise`

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use pgcm_postgres::{
    observer::{LocalPostgres, Postgres, PostgresOptions},
    session,
};
use pgcm_system::clock;
use prometheus::{Gauge, IntCounterVec, IntGauge};
use slog::{Logger, info};
use tokio::sync::{Mutex, watch};

use crate::{
    agent::{
        authority::Authority,
        daemon::{self, Daemon, DaemonError},
        monitored::Monitored,
        mover::Mover,
        server::{Parts, tasks::Tasks},
        supervise::{
            checks::SuperviseChecks,
            history_metrics::HistoryMetrics,
            publish::{Latest, Outcome, PublishOptions, Publisher},
            remote::{self, Remote, RemoteError},
            stop_interceptor::ClientEvacuator,
            upgrade::{Gauges, Upgrades},
        },
        web::{Page, Role},
    },
    config::{self, Config, EventCommand},
    events::deliver::{Deliverer, EventMetrics},
    manager::{ClusterManager, TaskContext, notice::StopInterceptor, profile},
    metrics::{Metrics, seconds},
    model::{AgentKind, Observation, WrittenTimeline},
    operation::{context::Context, options::OperationOptions},
    store::Store,
    wiring,
};

/// Runs until a signal or the end of a task, and returns whether a signal was the cause.
pub(crate) async fn serve(config: &Config, log: Logger) -> Result<bool, DaemonError> {
    let mut daemon = Daemon::new(config, AgentKind::Supervise, log.clone()).await?;
    let node = daemon.identity.name.clone();
    let (address, remote) = server(config, &mut daemon).await?;
    let options = postgres_options(&config.postgres, Some(address.clone()), remote);
    let postgres = Arc::new(Postgres::new(options));
    let manager = profile::of(config.manager).connect(config, &node, Arc::clone(&postgres));
    let (manager, store) = (manager.map_err(DaemonError::Manager)?, Arc::clone(&daemon.store));

    let options = publish_options(config, &node, address, &*manager);
    let (publisher, latest) = Publisher::new(
        options,
        Arc::clone(&manager),
        Arc::clone(&postgres),
        Arc::clone(&store),
        daemon.gate.clone(),
        log.clone(),
    );
    let metrics = count(&mut daemon, &latest);
    let fronts_both =
        take_part_in_upgrades(config, &mut daemon, (&postgres, &manager), &latest, &metrics).await;
    let (own, shared) = (Arc::clone(&postgres), Arc::clone(&store));
    let mover = Arc::new(Mover::new(node.clone(), Arc::clone(&manager), own, shared, log.clone()));
    let (stop, primary) = (daemon.stop.clone(), publisher.primary());
    let (promotion, was_standby) = (publisher.promotion(), publisher.was_standby());
    let interceptor = interceptor(config, &daemon, &mover, &latest);
    let around = TaskContext { store: Arc::clone(&store), primary, interceptor, stop, log };
    daemon.spawn("publish", publisher.run(daemon.stop.clone()));
    for (name, task) in Arc::clone(&manager).tasks(around) {
        daemon.spawn(name, task);
    }

    daemon.spawn_until_stop("catalogs", postgres.for_checks().learn_catalogs());
    make_way_for_shutdowns(&mut daemon, &postgres);
    deliver_events(config, &mut daemon, &manager, &metrics);
    let page = Arc::new(SupervisePage {
        node: node.clone(),
        latest: latest.clone(),
        was_standby,
        manager: Arc::clone(&manager),
        port: config.postgres.port,
        postgres: Arc::clone(&postgres),
        store: Arc::clone(&store),
        fronts_both,
        turn: Mutex::default(),
        monitored: daemon.monitored(&metrics),
        metrics,
    });
    daemon.serve_web(&config.web.supervise_listen, page).await?;

    let checks = SuperviseChecks {
        node,
        manager,
        postgres: Arc::new(postgres.for_checks()),
        store,
        consoles: wiring::consoles(config),
        latest: Some(latest.clone()),
        events: config.events.clone(),
    };
    let parts = Parts {
        // A node without a PgBouncer has nothing to pause.
        pauser: (!config.pgbouncer.admin_sockets.is_empty()).then(|| Arc::clone(&daemon.pauser)),
        follower: None,
        mover: Some(mover),
        promotion: Some(promotion),
        authority: authority(config, &daemon, &postgres),
        tasks: Some(Tasks { config_file: config.source.path.clone() }),
        checks: Arc::new(checks),
        view: Some(Arc::new(move || latest.borrow().view().cloned())),
        gate: daemon.gate.clone(),
    };
    daemon.serve_api(config, daemon::listen(&config.api.supervise_listen), parts).await?;
    Ok(daemon.run().await)
}

fn publish_options(
    config: &Config,
    node: &str,
    address: watch::Receiver<IpAddr>,
    manager: &dyn ClusterManager,
) -> PublishOptions {
    PublishOptions {
        node: node.to_owned(),
        address,
        web_port: config.web.supervise_listen.parse().ok().map(|it: SocketAddr| it.port()),
        poll_interval: config.poll_interval(),
        max_reader_lag: config.postgres.max_reader_lag.get(),
        promotions: manager.promotions(),
    }
}

/// Finds out whether this node is in the passive cluster, and starts the task that does its part of an upgrade.
async fn take_part_in_upgrades(
    config: &Config,
    daemon: &mut Daemon,
    (postgres, manager): (&Arc<Postgres>, &Arc<dyn ClusterManager>),
    latest: &watch::Receiver<Arc<Latest>>,
    metrics: &Metrics,
) -> Arc<AtomicBool> {
    let upgrades = Upgrades {
        node: daemon.identity.name.clone(),
        port: config.postgres.port,
        store: Arc::clone(&daemon.store),
        postgres: Arc::clone(postgres),
        manager: Arc::clone(manager),
        latest: latest.clone(),
        gauges: Gauges::new(metrics),
        has_heard: false.into(),
        fronts_both: Arc::default(),
        log: daemon.log.clone(),
    };
    upgrades.begin().await;
    let fronts_both = Arc::clone(&upgrades.fronts_both);
    daemon.spawn_until_stop("upgrade", upgrades.run());
    fronts_both
}

fn make_way_for_shutdowns(daemon: &mut Daemon, postgres: &Postgres) {
    let log = daemon.log.clone();
    let report = move |silent: u32| {
        info!(log, "the shutdown of Postgres does not wait for a client that has connected and not sent its login";
            "event" => "postgres.shutdown.disconnect", "pid" => silent);
    };
    daemon.spawn_until_stop("shutdowns", postgres.for_checks().make_way_for_shutdowns(report));
}

/// The service that lets machines join. `None` unless this machine has the key of the CA.
fn authority(config: &Config, daemon: &Daemon, postgres: &Arc<Postgres>) -> Option<Arc<Authority>> {
    let authority = Authority {
        config: config.clone(),
        api: (daemon.address.clone(), daemon::listen(&config.api.supervise_listen).port()),
        certificates: Arc::clone(&daemon.certificates),
        store: Arc::clone(&daemon.store),
        postgres: Arc::clone(postgres),
        turn: Mutex::default(),
        log: daemon.log.clone(),
    };
    (!config.api.ca_directory.as_os_str().is_empty()).then(|| Arc::new(authority))
}

/// Starts the tasks that update the metrics of polls and of past failovers, and returns their registry.
fn count(daemon: &mut Daemon, latest: &watch::Receiver<Arc<Latest>>) -> Metrics {
    let metrics = Metrics::default();
    daemon.spawn_until_stop("metrics", PollMetrics::new(&metrics).run(latest.clone()));
    let history = HistoryMetrics::new(&metrics);
    daemon.spawn_until_stop("history", history.run(Arc::clone(&daemon.store)));
    metrics
}

/// What takes clients away before the cluster manager stops Postgres. `None` without `failover.hold-for-manager`.
fn interceptor(
    config: &Config,
    daemon: &Daemon,
    mover: &Arc<Mover>,
    latest: &watch::Receiver<Arc<Latest>>,
) -> Option<Arc<dyn StopInterceptor>> {
    let node = daemon.identity.name.clone();
    let (store, certificates) = (Arc::clone(&daemon.store), Arc::clone(&daemon.certificates));
    let context =
        Context::new(OperationOptions::new(config, &node), store, certificates, daemon.log.clone());
    let evacuator = ClientEvacuator {
        context: Context { stop: daemon.stop.clone(), ..context },
        node,
        mover: Arc::clone(mover),
        latest: latest.clone(),
        turn: Arc::default(),
        at_work: Arc::clone(&daemon.at_work),
    };
    config.failover.hold_for_manager.then(|| Arc::new(evacuator) as _)
}

/// Runs the operator's commands for events, if there are any.
fn deliver_events(
    config: &Config,
    daemon: &mut Daemon,
    manager: &Arc<dyn ClusterManager>,
    metrics: &Metrics,
) {
    let metrics = EventMetrics::new(metrics);
    if config.events.iter().all(EventCommand::only_refuses) {
        return;
    }
    let deliverer = Deliverer {
        config: config.clone(),
        node: daemon.identity.name.clone(),
        manager: Arc::clone(manager),
        store: Arc::new(daemon.store.recent()),
        certificates: Arc::clone(&daemon.certificates),
        metrics,
        log: daemon.log.clone(),
    };
    let stop = daemon.stop.clone();
    daemon.spawn("events", deliverer.run(stop));
}

/// The address of Postgres, and how to connect if that is not on this machine.
async fn server(
    config: &Config,
    daemon: &mut Daemon,
) -> Result<(watch::Receiver<IpAddr>, Option<Arc<dyn session::Remote>>), RemoteError> {
    let host = &config.postgres.host;
    if host.is_empty() {
        return Ok((daemon.address.clone(), None));
    }
    let (current, address) = watch::channel(remote::address_of(host).await?);
    daemon.postgres = address.clone();
    let remote = Remote::new(&config.postgres, address.clone())?;
    daemon.spawn_until_stop(
        "postgres-address",
        remote::follow(current, host.clone(), daemon.log.clone()),
    );
    Ok((address, Some(Arc::new(remote))))
}

pub(crate) fn postgres_options(
    section: &config::Postgres,
    address: Option<watch::Receiver<IpAddr>>,
    remote: Option<Arc<dyn session::Remote>>,
) -> PostgresOptions {
    PostgresOptions {
        socket_dir: section.socket_dir.clone(),
        remote,
        address,
        port: section.port,
        user: section.user.clone(),
        database: section.database.clone(),
        query_timeout: section.query_timeout.get(),
    }
}

/// Counts polls by their result.
struct PollMetrics {
    looks: IntCounterVec,
    published: Gauge,
    quorum: IntGauge,
    standby_cluster: IntGauge,
}

impl PollMetrics {
    fn new(metrics: &Metrics) -> Self {
        Self {
            looks: metrics.counters(
                "pgcm_primary_publish_total",
                "Checks of the cluster, by the result of publishing.",
                "result",
            ),
            published: metrics.seconds(
                "pgcm_primary_last_published_timestamp_seconds",
                "When this node last wrote or confirmed that it is the primary.",
            ),
            quorum: metrics.gauge(
                "pgcm_cluster_quorum",
                "1 if this node's side of the cluster has quorum; 0 also when unknown.",
            ),
            standby_cluster: metrics
                .gauge("pgcm_cluster_standby", "1 in a standby cluster, which has no primary."),
        }
    }

    /// Updates the metrics after each poll.
    async fn run(self, mut latest: watch::Receiver<Arc<Latest>>) {
        while latest.changed().await.is_ok() {
            let seen = Arc::clone(&latest.borrow_and_update());
            self.looks.with_label_values(&[seen.outcome.name()]).inc();
            self.quorum.set(i64::from(seen.observed.as_ref().is_ok_and(Observation::has_quorum)));
            if let Ok(observed) = &seen.observed {
                self.standby_cluster.set(i64::from(observed.is_standby_cluster));
            }
            if matches!(seen.outcome, Outcome::Written | Outcome::Unchanged) {
                self.published.set(seconds(clock::unix_ms()));
            }
        }
    }
}

/// The source of a supervise's HTTP answers: its metrics, its health and the role of its node.
struct SupervisePage {
    node: String,
    latest: watch::Receiver<Arc<Latest>>,
    /// See [`Publisher::was_standby`].
    was_standby: watch::Receiver<bool>,
    manager: Arc<dyn ClusterManager>,
    /// The port of this node's Postgres.
    port: u16,
    postgres: Arc<Postgres>,
    store: Arc<Store>,
    /// See [`Upgrades::fronts_both`].
    fronts_both: Arc<AtomicBool>,
    /// Lets requests to `/writable` use one session of Postgres in turn, because anybody may send them.
    turn: Mutex<()>,
    metrics: Metrics,
    monitored: Monitored,
}

#[tonic::async_trait]
impl Page for SupervisePage {
    fn metrics(&self, is_healthy: bool) -> String {
        self.monitored.look(is_healthy);
        let (role, now) = (self.own_role(false), Metrics::default());
        let help = "1 if this node is the primary that clients use.";
        now.gauge("pgcm_postgres_primary", help).set(i64::from(role == Role::Primary));
        let help = "1 if this node is a standby that follows the primary.";
        now.gauge("pgcm_postgres_standby", help)
            .set(i64::from(matches!(role, Role::Standby | Role::Reserved)));
        let help =
            "WAL that the standby on this node has not replayed, as the primary last published it.";
        now.gauge("pgcm_standby_replay_lag_bytes", help)
            .set(self.replay_lag_bytes().try_into().unwrap_or(i64::MAX));
        self.metrics.text() + &now.text()
    }

    async fn health(&self) -> Result<(), String> {
        self.monitored.health().await
    }

    async fn is_writable(&self) -> Option<bool> {
        // A proxy would take the answer for that of the other cluster on this machine.
        if self.store.is_passive() {
            return None;
        }
        let _turn = self.turn.lock().await;
        let in_recovery = self.postgres.in_recovery().await.ok()?;
        // After a yes, a proxy takes the cluster manager's word, which comes before the settings of a primary.
        let late = self.manager.capabilities().late_sync_standby;
        let lacks_settings =
            *self.was_standby.borrow() && late.is_some_and(|it| it.settings_differ_by_role());
        Some(!in_recovery && !lacks_settings)
    }

    fn written_timeline(&self) -> Option<WrittenTimeline> {
        let facts = self.latest.borrow().local.clone().ok().filter(|it| it.writable)?;
        let (system_identifier, timeline) = (facts.system_identifier, facts.timeline);
        (self.own_role(false) == Role::Primary)
            .then_some(WrittenTimeline { system_identifier, timeline })
    }

    fn fences_in(&self) -> Option<(u16, Duration)> {
        Some((self.port, self.manager.fences_in()?))
    }

    fn role(&self) -> Role {
        self.own_role(self.fronts_both.load(Relaxed))
    }
}

impl SupervisePage {
    /// A node of a passive cluster has a role only if it `may_be_passive`.
    fn own_role(&self, may_be_passive: bool) -> Role {
        let latest = self.latest.borrow();
        let is_closed =
            (self.store.is_passive() && !may_be_passive) || self.unreachable(&latest).is_some();
        if is_closed { Role::None } else { latest.role(&self.node) }
    }

    /// The address where clients would connect, if Postgres runs but does not listen there.
    fn unreachable(&self, latest: &Latest) -> Option<SocketAddr> {
        latest.local.as_ref().ok().and_then(|_| self.postgres.unreachable())
    }

    /// The published replay lag of this node. 0 if it is not a standby, or if nothing is known about it.
    fn replay_lag_bytes(&self) -> u64 {
        let latest = self.latest.borrow();
        let own =
            latest.view().and_then(|view| view.standbys.iter().find(|it| it.name == self.node));
        own.map_or(0, |standby| standby.replay_lag_bytes)
    }
}
