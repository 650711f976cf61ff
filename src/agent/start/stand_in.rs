//! `pgcm stand-in`: does the job of the route that pgcm has replaced, while `pgcm proxy` is stopped.
//!
//! It touches nothing for as long as PgBouncer leads to the primary.

use std::{
    net::IpAddr,
    path::Path,
    time::{Duration, Instant},
};

use slog::{Logger, info, warn};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    agent::{
        daemon::DaemonError,
        gate::SharedGate,
        proxy::{
            finder::{Answer, Link},
            lost::free_clients_of,
            outage::probe,
            route::{Detour, Route},
            writers::Writers,
        },
        start::proxy::{finder, render_loop},
    },
    config::Config,
    model::ClusterView,
    pgbouncer::{
        all, by_name,
        exclusive::{self, Exclusive, FOLLOW_LIMIT},
    },
    shutdown::on_signal,
    wiring,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Writers are disconnected if no node has been the primary for this long. That is longer than a switchover, and shorter than
/// a leader lock lasts.
const NO_PRIMARY_LIMIT: Duration = Duration::from_secs(8);

/// The stand-in ends when a proxy has run for this many polls. A proxy that fails at each start must not end it.
const RELIEVED_AFTER: u32 = 3;

/// What the stand-in must do: follow a primary, use the floating address, or disconnect all clients.
enum Work {
    Follow(Box<ClusterView>),
    Detour(Detour),
    Disconnect,
}

/// Runs until a signal, or until it finds that a proxy runs.
pub(crate) async fn serve(config: &Config, log: Logger) -> Result<bool, DaemonError> {
    let (finder, stop, begun) = (finder(config)?, on_signal(|| ()), Instant::now());
    let (mut confirmed, mut polls) = (None::<Instant>, interval(POLL_INTERVAL));
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (directory, sockets) = (Path::new(exclusive::DIRECTORY), &config.pgbouncer.admin_sockets);
    let (alone, mut with_proxy) = (|| Exclusive::for_stand_in(directory, sockets), 0);
    if let Some(locks) = alone() {
        locks.log_unusable(&log);
    }
    while with_proxy < RELIEVED_AFTER {
        let route = config.proxy.templates.first().and_then(|it| Route::recall(&it.target));
        let Some(Route { view, writers, detour, .. }) = route else {
            warn!(log, "the proxy has left no route that this user can read, so nothing follows the primary";
                "event" => "stand-in.skip");
            return Ok(true);
        };
        let answer = tokio::select! {
            () = stop.cancelled() => return Ok(true),
            answer = async { polls.tick().await; finder.ask(&view).await } => answer,
        };
        with_proxy = if alone().is_some() { 0 } else { with_proxy + 1 };
        let has_writers =
            writers.is_some_and(|it| it != Writers::None) && view.leader_lock.is_some();
        let work = match answer {
            Answer::Unchanged => {
                confirmed = Some(Instant::now());
                detour.map(|_| Work::Follow(Box::new(view.clone())))
            }
            Answer::Moved(new) => Some(Work::Follow(new)),
            Answer::NoPrimary if has_writers => {
                confirmed.take_if(|at| at.elapsed() >= NO_PRIMARY_LIMIT).map(|_| Work::Disconnect)
            }
            Answer::NoPrimary if detour.is_some() => None,
            Answer::NoPrimary => {
                finder.detour(&view, confirmed.unwrap_or(begun)).await.map(Work::Detour)
            }
        };
        if let Some(work) = work
            && let Some(_alone) = alone()
        {
            carry_out(config, work, &view, stop.clone(), &log).await?;
            // A proxy may be waiting for the lock.
            polls.reset();
        }
    }
    Ok(true)
}

/// Makes PgBouncer follow, or disconnects its clients, as `work` says. `before` is what it has followed so far.
async fn carry_out(
    config: &Config,
    work: Work,
    before: &ClusterView,
    stop: CancellationToken,
    log: &Logger,
) -> Result<(), DaemonError> {
    let (consoles, old) = (wiring::consoles(config), before.primary.address);
    let free =
        || all::each(&consoles, |console| async move { free_clients_of(&console, old).await });
    match work {
        Work::Follow(new) => {
            info!(log, "the primary has moved while pgcm proxy is stopped; PgBouncer follows it";
                "event" => "stand-in.follow", "primary" => &new.primary.name);
            let address = new.primary.address;
            let tell = |link: Link| {
                link.detour.send_replace(None);
                link.found.send_replace(Some(*new));
            };
            follow(config, address, tell, stop, log).await?;
            if address != old {
                free().await;
            }
        }
        Work::Detour(detour) => {
            info!(log, "no node says that it is the primary; PgBouncer uses the floating address";
                "event" => "stand-in.detour", "address" => %detour.address);
            follow(
                config,
                detour.address,
                |link| drop(link.detour.send_replace(Some(detour))),
                stop,
                log,
            )
            .await?;
            let port = before.ports.get(&before.primary.name).copied().unwrap_or_default();
            if probe::is_silent((old, port).into()).await {
                free().await;
            }
        }
        Work::Disconnect => {
            warn!(log, "no node is the primary while pgcm proxy is stopped; disconnecting the clients that came to write";
                "event" => "stand-in.disconnect");
            all::each(&consoles, |console| async move { by_name::disconnect_all(&console).await })
                .await;
        }
    }
    Ok(())
}

/// Runs the proxy's loop until PgBouncer leads to the `address` that `tell` names. After a failure the next poll tries again.
async fn follow(
    config: &Config,
    address: IpAddr,
    tell: impl FnOnce(Link),
    signal: CancellationToken,
    log: &Logger,
) -> Result<(), DaemonError> {
    let identity = wiring::identity(config).await?;
    let mut proxy = render_loop(config, wiring::store(config)?, SharedGate::default(), log.clone());
    tell(proxy.keep_route(identity.name, watch::channel(identity.address).1));
    let (stop, mut state) = (CancellationToken::new(), proxy.state());
    let running = tokio::spawn(proxy.in_a_hurry().run(stop.clone()));
    let follows =
        state.wait_for(|it| it.proven && it.address == Some(address) && !it.has_pending_edit);
    let _ = timeout(FOLLOW_LIMIT, signal.run_until_cancelled(follows)).await;
    stop.cancel();
    let _ = running.await;
    Ok(())
}
