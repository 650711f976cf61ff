//! Frees clients that wait for an old primary.
//!
//! PgBouncer lets them wait for as long as TCP does: 15 minutes, hours, or forever if only Postgres hangs. Meanwhile
//! they take places in the pool that the clients of the new primary need.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use prometheus::IntCounter;
use slog::{Logger, warn};
use tokio::{sync::watch, time::sleep};

use crate::{
    agent::{pause::PauseStatus, proxy::ProxyState},
    pgbouncer::{Console, ConsoleError, all},
    shutdown::Stop,
};

/// Time between two looks at PgBouncer's connections. Before the first look, a server that works ends them itself.
const LOOK: Duration = Duration::from_secs(1);
/// An old primary is forgotten after this long, even if a PgBouncer never answered. By then it may serve readers again.
const MEMORY: Duration = Duration::from_secs(30);

/// The task for the PgBouncers of this machine.
pub struct LostServers {
    pub consoles: Vec<Console>,
    pub proxy: watch::Receiver<ProxyState>,
    pub pause: watch::Receiver<PauseStatus>,
    /// Counts the clients that were freed.
    pub freed: IntCounter,
    pub log: Logger,
}

impl LostServers {
    /// Frees clients until `stop`. While no server is lost, this only waits.
    pub async fn run(self, mut stop: Stop) {
        let mut proxy = self.proxy.clone();
        let mut primary: Option<IpAddr> = None;
        let mut lost: BTreeMap<IpAddr, Instant> = BTreeMap::new();
        loop {
            tokio::select! {
                () = stop.wait() => return,
                new = another(&mut proxy, primary) => {
                    lost.extend(primary.map(|old| (old, Instant::now())));
                    // It may have been the primary before.
                    lost.remove(&new);
                    primary = Some(new);
                }
                () = sleep(LOOK), if !lost.is_empty() => self.free(&mut lost).await,
            }
        }
    }

    /// Disconnects the clients that wait for `lost` servers. If there are none although PgBouncer follows the new primary,
    /// the servers are forgotten.
    async fn free(&self, lost: &mut BTreeMap<IpAddr, Instant>) {
        lost.retain(|_, since| since.elapsed() < MEMORY);
        // In a planned failover no client has a server.
        if self.pause.borrow().paused {
            return;
        }
        let servers: Vec<IpAddr> = lost.keys().copied().collect();
        let answers = all::each(&self.consoles, |console| {
            let servers = servers.clone();
            async move { disconnect(&console, &servers).await }
        });
        let answers = answers.await;
        let freed: u64 = answers.iter().flatten().sum();
        if freed > 0 {
            self.freed.inc_by(freed);
            let servers: Vec<_> = servers.iter().map(IpAddr::to_string).collect();
            warn!(self.log, "disconnected clients that waited for a lost server";
                "event" => "proxy.client.free", "clients" => freed, "servers" => servers.join(", "));
        } else if answers.iter().all(Result::is_ok) && self.proxy.borrow().proven {
            lost.clear();
        }
    }
}

/// Returns the primary that PgBouncer was told to follow, as soon as it is not the `known` one.
///
/// It need not be proven that each one does: as long as a PgBouncer does not follow, it has no outdated connections.
///
/// The same machine counts if its address is new: usually it has lost the old one, so connections to it are dead. If
/// only `node.address` or DNS has changed, transactions that are still running are cut off.
async fn another(proxy: &mut watch::Receiver<ProxyState>, known: Option<IpAddr>) -> IpAddr {
    let is_new = |state: &ProxyState| state.address.is_some() && state.address != known;
    let new = proxy.wait_for(is_new).await.ok().and_then(|state| state.address);
    match new {
        Some(address) => address,
        // The render loop has ended.
        None => std::future::pending().await,
    }
}

/// Disconnects the clients of one PgBouncer that use an old connection to one of these `servers`. Returns how many.
///
/// PgBouncer before 1.24 cannot disconnect a single client (`ARCHITECTURE.md#decisions`).
async fn disconnect(console: &Console, servers: &[IpAddr]) -> Result<u64, ConsoleError> {
    let session = match console.connect().await {
        // This PgBouncer does not run, so it has no clients.
        Err(ConsoleError::NotThere { .. }) => return Ok(0),
        connected => connected?,
    };
    let used = session.outdated(servers).await?;
    let clients: Vec<u64> = used.into_iter().filter_map(|used| used.client_id).collect();
    let mut freed = 0;
    for id in clients {
        session.end_client(id).await?;
        freed += 1;
    }
    Ok(freed)
}
