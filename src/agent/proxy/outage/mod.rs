//! Holds the clients of a primary that is gone, until a primary accepts writes.
//!
//! Once a login to Postgres has failed, PgBouncer refuses every query, unless the database is paused. This never decides
//! which node is the primary, and needs no etcd.

mod evidence;
mod fence;
mod memory;
pub(crate) mod probe;
mod served;
mod tripwire;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use pgcm_system::{error::chain, span::millis};
use slog::{Logger, info, warn};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    agent::proxy::supervise_web::SuperviseWeb,
    agent::{
        pause::{PauseError, Pauser},
        proxy::{
            ProxyState, backoff,
            destinations::Destinations,
            outage::{memory::Memory, probe::Gone, tripwire::Tripwire},
        },
    },
    manager::LockProbe,
    pgbouncer::{Console, by_name::is_addressable},
};

/// Interval between two checks whether PgBouncer has a connection to the primary, while it has none.
const IDLE: Duration = Duration::from_secs(1);
/// Interval between two checks whether, and at which ports, PgBouncer uses the primary, while it does.
const IN_USE: Duration = Duration::from_secs(30);
/// Interval between the first questions whether the primary is back.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a supervise is asked again that does not say whether its server accepts writes. It may be connecting.
const UNKNOWN_LOOKS: u32 = 2;
/// Databases resume this long after their hold was last renewed.
const LEASE: Duration = Duration::from_secs(4);
/// After a primary was silent and came back, silence holds nobody for this long. Each hold closes the idle connections.
const CALM: Duration = Duration::from_secs(30);

/// The task that holds clients while the primary is gone, or while its leader lock may have expired.
pub struct Outages {
    /// How long clients may wait while the primary is gone: `proxy.hold-without-primary`.
    pub limit: Duration,
    /// The HTTP port of supervise, if it does not publish one.
    pub web_port: Option<u16>,
    pub managers: LockProbe,
    /// The databases that are held, by the cause. Each flows again when no cause is left.
    pub holds: Mutex<BTreeMap<Cause, BTreeSet<String>>>,
    pub consoles: Vec<Console>,
    pub proxy: watch::Receiver<ProxyState>,
    pub destinations: watch::Receiver<Arc<Destinations>>,
    pub pauser: Arc<Pauser>,
    pub log: Logger,
}

/// What is known of a server when its watch begins.
#[derive(Debug, Clone, Copy)]
struct WatchStart {
    /// It has just come back from an outage.
    was_reached: bool,
    /// It has just become the primary. It is watched at once if it has pools, because those are about to log in.
    is_new: bool,
}

/// Why databases are held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The server at this port of the primary is gone.
    Outage(u16),
    /// The leader lock of the primary may have expired.
    Fence,
}

/// Why a hold has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Moved,
    Returned,
    Limit,
}

/// Lets clients reach a fenced primary again when the proxy is stopped. After a crash, the next proxy keeps the fence.
pub async fn end_fence(pauser: &Pauser) {
    Memory::recall(pauser).forget();
    pauser.stop().await;
}

impl Outages {
    /// Watches the primary and its leader lock. It never ends.
    pub async fn run(self) {
        let outages = async {
            if !self.limit.is_zero() {
                self.watch_each_port().await;
            }
        };
        tokio::join!(outages, self.watch_locks());
    }

    /// Holds the `databases` for one more [`LEASE`].
    async fn renew(&self, cause: Cause, databases: &BTreeSet<String>) -> Result<(), PauseError> {
        self.holds.lock().insert(cause, databases.clone());
        self.pauser.hold_in_outage(databases.iter().cloned().collect(), LEASE).await
    }

    /// Resumes the databases that were held for this `cause`, unless another one holds them too.
    async fn release(&self, cause: Cause) {
        let (free, is_last) = {
            let mut holds = self.holds.lock();
            let mut free = holds.remove(&cause).unwrap_or_default();
            free.retain(|name| holds.values().all(|held| !held.contains(name)));
            (free, holds.is_empty())
        };
        self.pauser.resume_in_outage(&free).await;
        if is_last {
            self.pauser.end_outage();
        }
    }

    /// An HTTP client for the supervise at the address of the `primary`, if its port is known.
    fn supervise(&self, primary: IpAddr) -> Option<SuperviseWeb> {
        Some(SuperviseWeb((primary, self.proxy.borrow().web_port.or(self.web_port)?).into()))
    }

    /// Watches each port in use on the primary's machine, which may run another Postgres that stops by itself.
    async fn watch_each_port(&self) {
        let (mut ports, mut watchers) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let found = async {
                sleep(if ports.is_empty() { IDLE } else { IN_USE }).await;
                self.ports().await
            };
            tokio::select! {
                Some(()) = watchers.next() => {}
                found = found => {
                    watchers.extend(found.difference(&ports).map(|port| self.watch(*port)));
                    ports.extend(found);
                }
            }
        }
    }

    /// Holds the clients of the primary's Postgres at `port` each time that it is gone. It never ends.
    async fn watch(&self, port: u16) {
        let (mut calm_until, mut returned, mut last) = (Instant::now(), None, None);
        loop {
            let primary = self.proxy.borrow().address;
            let Some(primary) = primary else {
                sleep(IDLE).await;
                continue;
            };
            let server = SocketAddr::new(primary, port);
            let start = WatchStart {
                was_reached: returned.take() == Some(server),
                is_new: last.replace(server).is_some_and(|it| it != server),
            };
            let why = tokio::select! {
                () = self.has_left(primary) => continue,
                gone = self.until_gone(server, start, calm_until) => gone,
            };
            returned = (self.hold(server, why).await == End::Returned).then_some(server);
            if returned.is_some() && why == Gone::Silent {
                calm_until = Instant::now() + CALM;
            }
        }
    }

    /// Returns when PgBouncer follows another primary than `old`.
    async fn has_left(&self, old: IpAddr) {
        let is_other = |state: &ProxyState| state.proven && state.address != Some(old);
        if self.proxy.clone().wait_for(is_other).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns when a planned operation pauses PgBouncer, or, if `paused` is false, when no operation does.
    async fn until_paused(&self, paused: bool) {
        let _ = self.pauser.status().wait_for(|it| it.paused == paused).await;
    }

    /// Returns once `server` is gone. Watches only while PgBouncer is connected, and a little longer, so an unused primary
    /// has no watchers. A server that was never reached holds nobody.
    async fn until_gone(
        &self,
        server: SocketAddr,
        WatchStart { mut was_reached, mut is_new }: WatchStart,
        calm_until: Instant,
    ) -> Gone {
        loop {
            let served = self.served(server).await;
            let is_connected = served.is_connected
                || (std::mem::take(&mut is_new) && !served.databases.is_empty());
            // This does not wait for the end of a pause: a new primary may be gone by then.
            if was_reached || (is_connected && probe::accepts(server).await.is_ok()) {
                tokio::select! {
                    gone = self.notice(server, calm_until) => return gone,
                    () = self.until_unused(server, is_connected) => {}
                }
            }
            was_reached = false;
            sleep(IDLE).await;
        }
    }

    /// Returns when two checks in a row have found no connection of PgBouncer to `server`. One check is not enough: a hold
    /// closes these connections, and so does a server that has stopped just now.
    async fn until_unused(&self, server: SocketAddr, mut was_connected: bool) {
        loop {
            sleep(IN_USE).await;
            self.until_paused(false).await;
            let is_connected = self.served(server).await.is_connected;
            if !is_connected && !was_connected {
                return;
            }
            was_connected = is_connected;
        }
    }

    /// Watches `server`, which was reached before, until it is gone.
    async fn notice(&self, server: SocketAddr, calm_until: Instant) -> Gone {
        let mut is_announced = false;
        loop {
            // In a pause the primary may stop on purpose, and its shutdown must not wait for a connection of this proxy.
            self.until_paused(false).await;
            let trips = async {
                let Some(wire) = Tripwire::set(server).await else { return };
                if !std::mem::replace(&mut is_announced, true) {
                    info!(self.log, "clients will wait if this primary is gone"; "event" => "proxy.outage.watch",
                        "server" => %server);
                }
                wire.trips().await;
            };
            tokio::select! {
                biased;
                () = self.until_paused(true) => continue,
                () = trips => {}
            }
            match tokio::join!(probe::accepts(server), self.served(server)) {
                (Err(Gone::Refuses), _) => return Gone::Refuses,
                (Err(Gone::Silent), before)
                    if Instant::now() >= calm_until
                        && self.served(server).await.transactions == before.transactions =>
                {
                    return Gone::Silent;
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Holds the databases at `server` until it is back, another primary is followed, or the limit is over.
    async fn hold(&self, server: SocketAddr, why: Gone) -> End {
        let (begun, mut held, mut renewed) = (Instant::now(), BTreeSet::new(), None::<Instant>);
        let (mut limit, mut has_failed) = (self.limit, false);
        let is_over = async {
            tokio::select! {
                () = self.has_left(server.ip()) => End::Moved,
                () = self.has_returned(server) => End::Returned,
            }
        };
        tokio::pin!(is_over);
        let end = loop {
            let status = self.pauser.status().borrow().clone();
            if status.paused && held.is_empty() {
                // The primary was stopped on purpose. A hold just after that pause would end the first logins.
                self.until_paused(false).await;
                return End::Returned;
            }
            let is_due = renewed.is_none_or(|at| at.elapsed() > LEASE / 8);
            // In a planned failover all clients wait already. Its end resumes these databases too.
            if !status.paused && (is_due || !held.iter().any(|it| status.databases.contains(it))) {
                let served = self.served(server).await;
                limit = served.wait_limit.map_or(limit, |it| limit.min(it * 9 / 10));
                if held.is_empty() && !served.databases.is_empty() {
                    warn!(self.log, "the primary is gone; its clients wait"; "event" => "proxy.outage.begin",
                        "server" => %server, "reason" => %why, "limit_ms" => millis(limit));
                }
                for name in served.databases.difference(&held).filter(|it| !is_addressable(it)) {
                    warn!(self.log, "a database's name is too long for PgBouncer's console; its clients get errors";
                        "event" => "proxy.outage.skip", "database" => name);
                }
                held.extend(served.databases);
                renewed = Some(Instant::now());
                if !held.is_empty()
                    && let Err(error) = self.renew(Cause::Outage(server.port()), &held).await
                    && !std::mem::replace(&mut has_failed, true)
                {
                    warn!(self.log, "cannot hold the clients of the primary, trying again";
                        "event" => "proxy.outage.fail", "error" => %chain(&error));
                }
            }
            match timeout(POLL_INTERVAL.min(limit.saturating_sub(begun.elapsed())), &mut is_over)
                .await
            {
                Ok(end) => break end,
                Err(_) if begun.elapsed() >= limit => break End::Limit,
                Err(_) => {}
            }
        };
        if !held.is_empty() {
            if end == End::Limit {
                self.pauser.give_up_primary();
            }
            self.release(Cause::Outage(server.port())).await;
            let held_ms = millis(begun.elapsed());
            match end {
                End::Limit => warn!(self.log, "there is still no primary; clients get errors";
                    "event" => "proxy.outage.expire", "held_ms" => held_ms),
                _ => {
                    info!(self.log, "there is a primary; clients continue"; "event" => "proxy.outage.end",
                    "held_ms" => held_ms)
                }
            }
        }
        end
    }

    /// Returns when `server` accepts clients, unless its supervise says that it has come back as a standby.
    async fn has_returned(&self, server: SocketAddr) {
        let (begun, mut unknown) = (Instant::now(), 0);
        loop {
            // Each probe costs a Postgres in crash recovery a process, and all proxies send them.
            sleep(backoff::growing(begun.elapsed(), POLL_INTERVAL)).await;
            if !probe::is_there(server).await {
                unknown = 0;
                continue;
            }
            let Some(web) = self.supervise(server.ip()) else { return };
            match web.is_writable().await {
                Some(true) => return,
                None if unknown >= UNKNOWN_LOOKS => return,
                None => unknown += 1,
                Some(false) => unknown = 0,
            }
        }
    }
}
