//! Clients that stand in the way of something.

use tokio_postgres::{Client, error::SqlState};

use super::{
    cluster::{Afterwards, Cluster},
    load::connect_to_database,
};

/// A transaction that is held open.
pub(crate) struct Transaction {
    client: Client,
    /// PID of its Postgres backend.
    pub(crate) pid: i32,
}

impl Transaction {
    pub(crate) async fn open(cluster: &Cluster) -> Self {
        Self::open_at(cluster, "app01").await
    }

    /// The same through the PgBouncer of `machine`.
    pub(crate) async fn open_at(cluster: &Cluster, machine: &str) -> Self {
        let client =
            connect_to_database(&cluster.address(machine).await, 6432, "app").await.unwrap();
        client.simple_query("BEGIN").await.unwrap();
        let pid = backend(&client).await;
        client.simple_query("CREATE TEMP TABLE held (x int) ON COMMIT DROP").await.unwrap();
        Self { client, pid }
    }

    pub(crate) async fn commit(self) {
        self.client.simple_query("COMMIT").await.unwrap();
    }

    /// Whether a commit is acknowledged.
    pub(crate) async fn commits(self) -> bool {
        self.client.simple_query("COMMIT").await.is_ok()
    }

    /// Waits for an answer that takes ten minutes, until the client gets an error.
    pub(crate) async fn breaks(self) {
        self.client.simple_query("SELECT pg_sleep(600)").await.unwrap_err();
    }
}

/// Connections to the primary's Postgres itself, as many as it takes from people who are no superusers.
pub(crate) struct Crowd {
    clients: Vec<Client>,
    address: String,
    /// PID of one of their backends.
    pub(crate) pid: i32,
}

impl Crowd {
    pub(crate) async fn take_all_slots(cluster: &Cluster) -> Self {
        let address = cluster.published_primary().await;
        let first = past_the_pool(&address).await.unwrap();
        let mut crowd = Self { pid: backend(&first).await, clients: vec![first], address };
        assert!(crowd.stays_full().await, "the server refuses for another reason");
        crowd
    }

    /// Takes the slots that others have left meanwhile. Returns whether one more is refused then, and none of them was
    /// thrown out.
    pub(crate) async fn stays_full(&mut self) -> bool {
        let refused = loop {
            match past_the_pool(&self.address).await {
                Ok(client) => self.clients.push(client),
                Err(error) => break error,
            }
            assert!(self.clients.len() < 1000, "the server takes any number of connections");
        };
        let thrown_out = self.clients.iter().any(Client::is_closed);
        !thrown_out && refused.code() == Some(&SqlState::TOO_MANY_CONNECTIONS)
    }
}

/// A session on the primary whose process stands still until this is dropped. Postgres cannot end before that, so a
/// planned failover stays in the step `migrate`.
pub(crate) struct Frozen<'a> {
    _thaw: Afterwards<'a>,
    _client: Client,
}

impl<'a> Frozen<'a> {
    pub(crate) async fn on_the_primary(cluster: &'a Cluster) -> Self {
        let primary = cluster.primary().await;
        let client = past_the_pool(&cluster.address(primary).await).await.unwrap();
        let pid = backend(&client).await;
        cluster.shell(primary, &format!("kill -STOP {pid}")).await;
        Self { _thaw: cluster.afterwards(primary, &format!("kill -CONT {pid}")), _client: client }
    }
}

async fn backend(client: &Client) -> i32 {
    let rows = client.simple_query("SELECT pg_backend_pid()").await.unwrap();
    pgcm_testing::ledger::rows(&rows).find_map(|row| row.get(0)).unwrap().parse().unwrap()
}

async fn past_the_pool(address: &str) -> Result<Client, tokio_postgres::Error> {
    connect_to_database(address, 5432, "app").await
}
