//! Frees clients that wait for an old primary, or for a dead or frozen standby that has left their pool.
//!
//! PgBouncer lets them wait for as long as TCP does: 15 minutes, hours, or forever if only Postgres hangs. Meanwhile
//! they take places in the pool that the clients of the new server need.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use prometheus::IntCounter;
use slog::{Logger, warn};
use tokio::{sync::watch, time::sleep};

use crate::{
    agent::{
        pause::PauseStatus,
        proxy::{ProxyState, outage::probe, witness::Witness},
    },
    pgbouncer::{Console, ConsoleError, all},
};

/// Time between two looks at PgBouncer's connections, while some lead to a server that their database has left.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An old primary is forgotten after this long, even if a PgBouncer never answered. By then it may serve readers again.
const MEMORY: Duration = Duration::from_secs(30);
/// A server other than the primary counts as lost once its machine has been silent for this long.
const SILENCE: Duration = Duration::from_secs(3);
/// The same if only its Postgres does not answer. An overloaded one may still finish a long report.
const FREEZE: Duration = Duration::from_secs(10);
/// The same while it keeps up with the primary. It probably works: with `log_hostname`, slow DNS delays only new connections.
const LONG_FREEZE: Duration = Duration::from_secs(300);
/// A server that has answered is not probed again for this long, because each probe costs Postgres a process.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The task that disconnects clients who still wait for an old primary or a dead standby.
pub struct LostServers {
    pub consoles: Vec<Console>,
    pub proxy: watch::Receiver<ProxyState>,
    pub pause: watch::Receiver<PauseStatus>,
    /// Counts the clients that were disconnected from a lost server.
    pub freed: IntCounter,
    pub log: Logger,
}

/// The servers that PgBouncer's databases have left, and whose clients may have to be disconnected.
#[derive(Default)]
struct Suspects {
    /// The addresses of former primaries, each with the time at which it was replaced.
    old_primaries: BTreeMap<IpAddr, Instant>,
    primary: Option<IpAddr>,
    others: BTreeMap<SocketAddr, Probed>,
}

/// What the probes of a server have found.
#[derive(Clone, Copy)]
enum Probed {
    AnsweredAt(Instant),
    SilentSince(Instant),
    FrozenSince(Instant),
}

impl Probed {
    fn is_lost(self, keeps_up: bool) -> bool {
        match self {
            Self::AnsweredAt(_) => false,
            Self::SilentSince(at) => at.elapsed() >= SILENCE,
            Self::FrozenSince(at) => at.elapsed() >= if keeps_up { LONG_FREEZE } else { FREEZE },
        }
    }
}

impl LostServers {
    /// Disconnects the clients of lost servers, for ever. It idles while all use their database's current server.
    pub async fn run(self) {
        let (mut proxy, mut suspects) = (self.proxy.clone(), Suspects::default());
        let (mut known, mut is_unsettled) = (ProxyState::default(), false);
        loop {
            tokio::select! {
                state = changed(&mut proxy, &known) => {
                    // The floating address may lead to the same server.
                    suspects.primary = suspects.primary.filter(|_| !state.is_floating && !known.is_floating);
                    suspects.note_primary(state.address);
                    known = state;
                }
                () = sleep(POLL_INTERVAL), if is_unsettled => {}
            }
            // In a planned failover no client has a server.
            let is_paused = self.pause.borrow().paused;
            is_unsettled = is_paused || self.free(&mut suspects, known.proven).await;
        }
    }

    /// Disconnects the clients that wait for a lost server. Returns whether another look is needed. `follows`: PgBouncer
    /// was proven to follow its files before this look.
    async fn free(&self, suspects: &mut Suspects, follows: bool) -> bool {
        suspects.old_primaries.retain(|_, since| since.elapsed() < MEMORY);
        let answers =
            all::each(&self.consoles, |console| async move { outdated(&console).await }).await;
        let in_use: BTreeSet<SocketAddr> = answers.iter().flatten().flatten().copied().collect();
        let is_seen = answers.iter().all(Result::is_ok);
        let (mut proxy, primary) = (self.proxy.clone(), suspects.primary);
        let witness = proxy.borrow().witness.clone();
        let lost = tokio::select! {
            biased;
            lost = suspects.lost(&in_use, &witness) => lost,
            // A probe takes seconds, and the clients of an old primary come first.
            Ok(_) = proxy.wait_for(|it| it.address.is_some() && it.address != primary) => return true,
        };
        let mut freed = 0;
        for console in self.consoles.iter().filter(|_| !lost.is_empty()) {
            let is_stuck =
                |server, waited| lost.contains(&server) && waited >= suspects.least_wait(server);
            // After an error the next look finds them again.
            freed += disconnect(console, is_stuck).await.unwrap_or(0);
        }
        if freed > 0 {
            self.freed.inc_by(freed);
            let servers: Vec<_> = lost.iter().map(|it| it.ip().to_string()).collect();
            warn!(self.log, "disconnected clients that waited for a lost server";
                "event" => "proxy.client.free", "clients" => freed, "servers" => servers.join(", "));
        } else if lost.is_empty() && is_seen && follows {
            suspects.old_primaries.clear();
        }
        !is_seen || !suspects.others.is_empty() || !suspects.old_primaries.is_empty()
    }
}

impl Suspects {
    /// Notes that PgBouncer was told to follow the primary at `new`.
    ///
    /// The same machine counts as replaced if its address is new: usually it has lost the old one, so connections to it
    /// are dead. If only `node.address` or DNS has changed, transactions that are still running are cut off.
    fn note_primary(&mut self, new: Option<IpAddr>) {
        let old = std::mem::replace(&mut self.primary, new);
        self.old_primaries.extend(old.map(|old| (old, Instant::now())));
        self.old_primaries.retain(|address, _| Some(*address) != new);
    }

    /// The servers `in_use` that are an old primary, or else those that do not answer. Clients of an old primary
    /// wait for no probe.
    async fn lost(
        &mut self,
        in_use: &BTreeSet<SocketAddr>,
        witness: &Witness,
    ) -> BTreeSet<SocketAddr> {
        let replaced = in_use.iter().filter(|it| self.old_primaries.contains_key(&it.ip()));
        let replaced: BTreeSet<SocketAddr> = replaced.copied().collect();
        if !replaced.is_empty() {
            return replaced;
        }
        let others = in_use.iter().filter(|it| Some(it.ip()) != self.primary);
        let probes = others.map(async |server| (*server, self.probed(*server, witness).await));
        self.others = join_all(probes).await.into_iter().collect();
        let lost = self
            .others
            .iter()
            .filter(|(server, it)| it.is_lost(witness.readers.contains(&server.ip())));
        lost.map(|(server, _)| *server).collect()
    }

    /// How long a client must have waited for the lost `server`. One that takes no new connection may still serve its sessions.
    fn least_wait(&self, server: SocketAddr) -> Duration {
        match self.others.get(&server) {
            Some(Probed::FrozenSince(_)) => FREEZE,
            _ => Duration::ZERO,
        }
    }

    /// Probes `server` if that is due.
    async fn probed(&self, server: SocketAddr, witness: &Witness) -> Probed {
        let (begun, before) = (Instant::now(), self.others.get(&server).copied());
        if let Some(recent @ Probed::AnsweredAt(at)) = before
            && at.elapsed() < PROBE_INTERVAL
        {
            recent
        } else if probe::is_silent(server).await {
            before
                .filter(|it| matches!(it, Probed::SilentSince(_)))
                .unwrap_or(Probed::SilentSince(begun))
        } else if let Some(primary) = witness.like(server)
            && !witness.is_rush()
            && probe::is_frozen(server, primary).await
        {
            before
                .filter(|it| matches!(it, Probed::FrozenSince(_)))
                .unwrap_or(Probed::FrozenSince(begun))
        } else {
            Probed::AnsweredAt(begun)
        }
    }
}

/// Returns the state of the proxy as soon as a database may have left its server since the `known` state.
async fn changed(proxy: &mut watch::Receiver<ProxyState>, known: &ProxyState) -> ProxyState {
    let routing = |state: &ProxyState| (state.address, state.reloads, state.proven);
    let is_new = |state: &ProxyState| state.address.is_some() && routing(state) != routing(known);
    match proxy.wait_for(is_new).await.map(|state| state.clone()).ok() {
        Some(state) => state,
        // The render loop has ended.
        None => std::future::pending().await,
    }
}

/// The servers that clients of one PgBouncer still use, although their database has left them.
///
/// PgBouncer before 1.24 gives clients no IDs, and cannot disconnect a single one (`ARCHITECTURE.md#decisions`).
async fn outdated(console: &Console) -> Result<Vec<SocketAddr>, ConsoleError> {
    let Some(session) = console.connect_if_running().await? else {
        // This PgBouncer does not run, so it has no clients.
        return Ok(Vec::new());
    };
    let used = session.outdated().await?.into_iter();
    Ok(used.filter_map(|(server, it)| it.client_id.and(Some(server))).collect())
}

/// Disconnects the clients of one PgBouncer that still use the `old` primary.
pub(crate) async fn free_clients_of(console: &Console, old: IpAddr) -> Result<u64, ConsoleError> {
    disconnect(console, |server, _| server.ip() == old).await
}

/// Disconnects each client that `is_stuck` now, by its outdated server and its wait for that. Returns their number.
async fn disconnect(
    console: &Console,
    is_stuck: impl Fn(SocketAddr, Duration) -> bool,
) -> Result<u64, ConsoleError> {
    let Some(session) = console.connect_if_running().await? else { return Ok(0) };
    let mut count = 0;
    for (server, client) in session.outdated().await? {
        if let Some(id) = client.client_id
            && is_stuck(server, client.waited)
        {
            session.end_client(id).await?;
            count += 1;
        }
    }
    Ok(count)
}
