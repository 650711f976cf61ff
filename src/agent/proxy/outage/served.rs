//! Finds out which databases of PgBouncer depend on the primary.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use crate::{
    agent::proxy::outage::Outages,
    pgbouncer::{ConsoleError, Session, all, backend::Backend, shown::ShownDatabase},
};

/// The databases and the traffic that this machine's PgBouncers have at one port of the primary.
#[derive(Debug, Default)]
pub(super) struct Served {
    /// All databases of PgBouncer that lead to this server.
    pub configured: BTreeSet<String>,
    /// The databases at this server that have a pool.
    pub databases: BTreeSet<String>,
    /// Whether PgBouncer has a connection to this server.
    pub is_connected: bool,
    /// How many transactions PgBouncer has counted for the databases at this server.
    pub transactions: u64,
    /// The shortest time after which a PgBouncer gives a waiting client an error. See [`Session::wait_limit`].
    pub wait_limit: Option<Duration>,
}

impl Outages {
    /// The name of the node, if `address` is still that of the primary.
    fn name_of(&self, address: IpAddr) -> Option<String> {
        let name = self.destinations.borrow().nodes.first().map(|it| it.node.clone());
        name.filter(|_| self.proxy.borrow().address == Some(address))
    }

    /// The ports of all databases at the primary.
    pub(super) async fn ports(&self) -> BTreeSet<u16> {
        let Some(primary) = self.proxy.borrow().address else { return BTreeSet::new() };
        let name = self.name_of(primary);
        let databases = all::databases(&self.consoles).await;
        databases.iter().filter_map(|it| port_at(it, primary, name.as_deref())).collect()
    }

    /// The databases and the traffic that the PgBouncers have at `server`. One that does not answer is left out.
    pub(super) async fn served(&self, server: SocketAddr) -> Served {
        self.served_as(server, self.name_of(server.ip()).as_deref()).await
    }

    /// The databases and the traffic of all PgBouncers at `server`, whose host may also be the `name` of its node.
    pub(super) async fn served_as(&self, server: SocketAddr, name: Option<&str>) -> Served {
        let answers = all::each(&self.consoles, |console| async move {
            served_by(&console.connect().await?, server, name).await
        });
        let mut all = Served::default();
        for one in answers.await.into_iter().flatten() {
            all.configured.extend(one.configured);
            all.databases.extend(one.databases);
            all.is_connected |= one.is_connected;
            all.transactions += one.transactions;
            all.wait_limit = all.wait_limit.into_iter().chain(one.wait_limit).min();
        }
        all
    }
}

/// The databases and the traffic that the PgBouncer of this `session` has at `server`.
async fn served_by(
    session: &Session,
    server: SocketAddr,
    name: Option<&str>,
) -> Result<Served, ConsoleError> {
    let (databases, pools, counts, wait_limit) = tokio::try_join!(
        session.databases(),
        session.pools(),
        session.transactions(),
        session.wait_limit()
    )?;
    let used: BTreeSet<&str> = pools.iter().map(|it| &*it.database).collect();
    let connected: BTreeSet<&str> =
        pools.iter().filter(|it| it.has_servers()).map(|it| &*it.database).collect();
    let mut served = Served { wait_limit, ..Served::default() };
    let is_there = |it: &ShownDatabase| port_at(it, server.ip(), name) == Some(server.port());
    for database in databases.into_iter().filter(is_there) {
        served.configured.insert(database.name.clone());
        if used.contains(&*database.name) {
            served.is_connected |= connected.contains(&*database.name);
            served.transactions += counts.get(&database.name).unwrap_or(&0);
            served.databases.insert(database.name);
        }
    }
    Ok(served)
}

/// The port of the `database`, if it is at the node with this `address` and `name`.
fn port_at(database: &ShownDatabase, address: IpAddr, name: Option<&str>) -> Option<u16> {
    database.host.as_deref().filter(|host| Backend::new(host).is_only_at(name, Some(address)))?;
    database.port.parse().ok()
}
