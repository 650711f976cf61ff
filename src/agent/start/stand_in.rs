//! `pgcm stand-in`: does the job of the route that pgcm has replaced, while `pgcm proxy` is stopped.
//!
//! It touches nothing for as long as PgBouncer leads to the primary.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use slog::{Logger, info, warn};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

use crate::{
    agent::{
        daemon::DaemonError,
        gate::SharedGate,
        proxy::{finder::Answer, lost::free_clients_of, route::Route, writers::Writers},
        start::proxy::{finder, render_loop},
    },
    config::Config,
    model::{AgentKind, ClusterView},
    pgbouncer::{
        all, by_name,
        exclusive::{self, Exclusive},
    },
    shutdown::Stop,
    wiring,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limit for one attempt to make PgBouncer follow.
const FOLLOW_LIMIT: Duration = Duration::from_secs(30);
/// Writers are disconnected if no node has been the primary for this long. That is longer than a switchover, and shorter than
/// a leader lock lasts.
const NO_PRIMARY_LIMIT: Duration = Duration::from_secs(8);

/// Runs until a signal, or until it finds that a proxy runs.
pub(crate) async fn serve(config: &Config, log: Logger) -> Result<bool, DaemonError> {
    let (finder, consoles, mut stop) =
        (finder(config)?, wiring::consoles(config), Stop::on_signal(|| ()));
    let (mut confirmed, mut polls) = (None::<Instant>, interval(POLL_INTERVAL));
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let route = config.proxy.templates.first().and_then(|it| Route::recall(&it.target));
        let Some(Route { view, writers, .. }) = route else {
            warn!(log, "the proxy has left no route that this user can read, so nothing follows the primary";
                "event" => "stand-in.skip");
            return Ok(true);
        };
        let answer = tokio::select! {
            () = stop.wait() => return Ok(true),
            answer = async { polls.tick().await; finder.ask(&view).await } => answer,
        };
        let has_writers =
            writers.is_some_and(|it| it != Writers::None) && view.leader_lock.is_some();
        let is_overdue =
            has_writers && confirmed.is_some_and(|at| at.elapsed() >= NO_PRIMARY_LIMIT);
        match answer {
            Answer::Unchanged => confirmed = Some(Instant::now()),
            Answer::NoPrimary if !is_overdue => {}
            answer => {
                let (directory, sockets) =
                    (Path::new(exclusive::DIRECTORY), &config.pgbouncer.admin_sockets);
                let Ok(_alone) = Exclusive::lock(directory, AgentKind::Proxy, sockets) else {
                    return Ok(true);
                };
                if let Answer::Moved(new) = answer {
                    info!(log, "the primary has moved while pgcm proxy is stopped; PgBouncer follows it";
                        "event" => "stand-in.follow", "primary" => &new.primary.name);
                    follow(config, *new, stop.clone(), &log).await?;
                    let old = view.primary.address;
                    all::each(
                        &consoles,
                        |console| async move { free_clients_of(&console, old).await },
                    )
                    .await;
                } else {
                    warn!(log, "no node is the primary while pgcm proxy is stopped; disconnecting the clients that came to write";
                        "event" => "stand-in.disconnect");
                    all::each(&consoles, |console| async move {
                        by_name::disconnect_all(&console).await
                    })
                    .await;
                    confirmed = None;
                }
            }
        }
    }
}

/// Runs the proxy's loop until PgBouncer follows the primary of this `view`. After a failure the next poll tries again.
async fn follow(
    config: &Config,
    view: ClusterView,
    mut signal: Stop,
    log: &Logger,
) -> Result<(), DaemonError> {
    let (identity, address) = (wiring::identity(config).await?, view.primary.address);
    let mut proxy = render_loop(config, wiring::etcd(config)?, SharedGate::default(), log.clone());
    let (_, found) = proxy.keep_route(identity.name, watch::channel(identity.address).1);
    found.send_replace(Some(view));
    let ((switch, stop), mut state) = (Stop::new(), proxy.state());
    let running = tokio::spawn(proxy.run(stop));
    let follows =
        async { drop(state.wait_for(|it| it.proven && it.address == Some(address)).await) };
    let _ = timeout(FOLLOW_LIMIT, signal.or(follows)).await;
    switch.send_replace(true);
    let _ = running.await;
    Ok(())
}
