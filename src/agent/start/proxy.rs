//! `pgcm proxy`

use std::{net::SocketAddr, sync::Arc};

use slog::Logger;
use tokio::sync::watch;

use crate::{
    agent::{
        daemon::{self, Daemon, DaemonError},
        gate::SharedGate,
        monitored::Monitored,
        pause::PauseStatus,
        proxy::{
            Proxy, ProxyOptions, ProxyState,
            checks::ProxyChecks,
            destinations::Destinations,
            finder::Finder,
            install::Handling,
            limits::Limits,
            logins::{Logins, Refused},
            lost::LostServers,
            outage::{self, Outages},
            render::Template,
        },
        server::Parts,
        watchdog,
        web::{Page, Role},
    },
    config::{Config, TemplateFile},
    manager::LockProbe,
    metrics::{Metrics, seconds},
    model::AgentKind,
    pgbouncer::{exclusive, secrets::Keys},
    store::Store,
    wiring,
};

/// Runs until a signal or the end of a task, and returns whether a signal was the cause.
pub(crate) async fn serve(config: &Config, log: Logger) -> Result<bool, DaemonError> {
    let mut daemon = Daemon::new(config, AgentKind::Proxy, log.clone()).await?;
    // The limit also counts while the tasks end.
    tokio::spawn(watchdog::feed());
    let consoles = wiring::consoles(config);
    // `config::check` does not accept a configuration without templates.
    let file = config.proxy.templates.first().map(|first| first.target.clone()).unwrap_or_default();
    let mut proxy =
        render_loop(config, Arc::clone(&daemon.store), daemon.gate.clone(), log.clone())
            .beside(&daemon.pauser);
    let link = proxy.keep_route(daemon.identity.name.clone(), daemon.address.clone());
    daemon.spawn_until_stop("finder", finder(config)?.run(link, daemon.gate.clone()));
    let (state, follower) = (proxy.state(), Arc::new(proxy.follower()));
    let destinations = proxy.destinations();
    daemon.spawn("render", proxy.run(daemon.stop.clone()));

    let (pauser, metrics) = (Arc::clone(&daemon.pauser), Metrics::default());
    let lost = LostServers {
        consoles: consoles.clone(),
        proxy: state.clone(),
        pause: pauser.status(),
        freed: metrics.counter(
            "pgcm_pgbouncer_freed_clients_total",
            "Clients that were disconnected because they waited for an old primary, or for a dead standby.",
        ),
        log: log.clone(),
    };
    daemon.spawn_until_stop("lost servers", lost.run());
    watch_primary(config, &mut daemon, &state, &destinations)?;
    let (refused, logins) = watch::channel(Refused::default());
    let keys = Keys::recall(exclusive::DIRECTORY.as_ref(), &consoles);
    let tests = Logins {
        keys: keys.clone(),
        consoles: consoles.clone(),
        destinations: destinations.clone(),
        pause: pauser.status(),
        log,
    };
    daemon.spawn_until_stop("logins", tests.run(refused));
    let monitored = daemon.monitored(&metrics);
    let page =
        Arc::new(ProxyPage { state: state.clone(), pause: pauser.status(), metrics, monitored });
    daemon.serve_web(&config.web.proxy_listen, page).await?;
    let has_pgbouncer = !consoles.is_empty();
    let checks = ProxyChecks {
        keys,
        node: daemon.identity.name.clone(),
        consoles,
        file,
        proxy: state,
        pauser: pauser.status(),
        destinations,
        logins,
    };
    let parts = Parts {
        // Without a PgBouncer there is nothing to pause.
        pauser: has_pgbouncer.then(|| Arc::clone(&pauser)),
        follower: has_pgbouncer.then_some(follower),
        mover: None,
        promotion: None,
        authority: None,
        tasks: None,
        checks: Arc::new(checks),
        view: None,
        gate: daemon.gate.clone(),
    };
    daemon.serve_api(config, daemon::listen(&config.api.proxy_listen), parts).await?;
    let is_signalled = daemon.run().await;
    if is_signalled {
        outage::end_fence(&pauser).await;
    }
    Ok(is_signalled)
}

/// Makes the loop that writes PgBouncer's files, without starting it.
pub(super) fn render_loop(
    config: &Config,
    store: Arc<Store>,
    gate: SharedGate,
    log: Logger,
) -> Proxy {
    let (templates, poll_interval) = (templates(config), config.proxy.poll_interval.get());
    let options = ProxyOptions { templates, consoles: wiring::consoles(config), poll_interval };
    Proxy::new(options, store, gate, log)
        .limited(Limits::of_this_program())
        .knowing(&config.proxy.former_places)
}

pub(crate) fn finder(config: &Config) -> Result<Finder, DaemonError> {
    let managers = LockProbe::new(config).map_err(DaemonError::Manager)?;
    Ok(Finder::new(managers, web_port(config), config.proxy.floating_address.parse().ok()))
}

/// The port at which supervises serve HTTP, according to this machine's configuration.
fn web_port(config: &Config) -> Option<u16> {
    config.web.supervise_listen.parse().ok().map(|it: SocketAddr| it.port())
}

/// Starts the task that keeps clients from a primary that is gone, or that has no cluster manager any more.
fn watch_primary(
    config: &Config,
    daemon: &mut Daemon,
    state: &watch::Receiver<ProxyState>,
    destinations: &watch::Receiver<Arc<Destinations>>,
) -> Result<(), DaemonError> {
    let outages = Outages {
        limit: config.proxy.hold_without_primary.get(),
        web_port: web_port(config),
        managers: LockProbe::new(config).map_err(DaemonError::Manager)?,
        holds: parking_lot::Mutex::default(),
        consoles: wiring::consoles(config),
        proxy: state.clone(),
        destinations: destinations.clone(),
        pauser: Arc::clone(&daemon.pauser),
        log: daemon.log.clone(),
    };
    if !outages.consoles.is_empty() {
        daemon.spawn_until_stop("outages", outages.run());
    }
    Ok(())
}

/// The templates that the configuration lists, with the handling of their files.
pub(crate) fn templates(config: &Config) -> Vec<Template> {
    let handling = |file: &TemplateFile| Handling {
        owner: (!file.owner.is_empty()).then(|| file.owner.clone()),
        mode: file.permissions(),
        test: file.test_command.clone(),
        run_after: file.run_after.clone(),
        limit: file.command_timeout.get(),
    };
    let template = |file: &TemplateFile| Template {
        source: file.source.clone(),
        target: file.target.clone(),
        handling: file.is_special().then(|| handling(file)),
    };
    config.proxy.templates.iter().map(template).collect()
}

/// The source of a proxy's HTTP answers: its metrics and its health.
struct ProxyPage {
    state: watch::Receiver<ProxyState>,
    pause: watch::Receiver<PauseStatus>,
    metrics: Metrics,
    monitored: Monitored,
}

#[tonic::async_trait]
impl Page for ProxyPage {
    fn metrics(&self, is_healthy: bool) -> String {
        self.monitored.look(is_healthy);
        let (state, pause) = (self.state.borrow().clone(), self.pause.borrow().clone());
        // The loops count by themselves, so these are made for each request.
        let now = Metrics::default();
        let help = "1 while clients are held.";
        now.gauge("pgcm_pgbouncer_paused", help).set(i64::from(pause.paused));
        let help = "1 if the last check showed that PgBouncer follows the address in its file.";
        now.gauge("pgcm_pgbouncer_following", help).set(i64::from(state.proven));
        let help = "1 while clients are held because the primary is gone.";
        now.gauge("pgcm_pgbouncer_outage", help).set(i64::from(pause.in_outage));
        let help = "How often clients were held because the primary was gone.";
        now.counter("pgcm_pgbouncer_outages_total", help).inc_by(pause.outages);
        let help = "Changes of the files that pgcm writes.";
        now.counter("pgcm_proxy_writes_total", help).inc_by(state.writes);
        let help = "RELOADs sent to PgBouncer.";
        now.counter("pgcm_pgbouncer_reloads_total", help).inc_by(state.reloads);
        let help = "Failed attempts to replace a file with an owner, a mode or commands, or to run its commands.";
        now.counter("pgcm_proxy_install_failures_total", help).inc_by(state.install_failures);
        let help = "Pauses that were confirmed.";
        now.counter("pgcm_pgbouncer_pauses_total", help).inc_by(pause.pauses);
        let help = "Pauses that failed and were undone.";
        now.counter("pgcm_pgbouncer_pause_failures_total", help).inc_by(pause.failures);
        let help = "Pauses that ended only because they expired.";
        now.counter("pgcm_pgbouncer_pause_expiries_total", help).inc_by(pause.expiries);
        let help = "When a check last showed that PgBouncer follows the primary.";
        now.seconds("pgcm_pgbouncer_last_proven_timestamp_seconds", help)
            .set(seconds(state.proven_unix_ms));
        let help = "When the store last answered; it does not change while the proxy is cut off.";
        now.seconds("pgcm_etcd_last_read_timestamp_seconds", help).set(seconds(state.read_unix_ms));
        let help = "How long the last finished pause held clients.";
        now.seconds("pgcm_pgbouncer_pause_last_seconds", help)
            .set(pause.last.unwrap_or_default().as_secs_f64());
        self.metrics.text() + &now.text()
    }

    async fn health(&self) -> Result<(), String> {
        let state = self.state.borrow().clone();
        if let Some(trouble) = state.trouble() {
            return Err(trouble);
        }
        self.monitored.health().await?;
        if state.ready { Ok(()) } else { Err("nothing has been rendered yet".to_owned()) }
    }

    fn role(&self) -> Role {
        Role::None
    }
}
