//! Clients that stand in the way of something.

use tokio_postgres::{Client, error::SqlState};

use super::{
    cluster::Cluster,
    load::{connect, connect_to_port, first_column},
};

/// A transaction that is held open.
pub(crate) struct Transaction {
    client: Client,
    /// PID of its Postgres backend.
    pub(crate) pid: i32,
}

impl Transaction {
    pub(crate) async fn open(cluster: &Cluster) -> Self {
        let client = connect(cluster).await.unwrap();
        client.simple_query("BEGIN").await.unwrap();
        let rows = client.simple_query("SELECT pg_backend_pid()").await.unwrap();
        let pid = rows.iter().find_map(first_column).unwrap().parse().unwrap();
        client.simple_query("CREATE TEMP TABLE held (x int) ON COMMIT DROP").await.unwrap();
        Self { client, pid }
    }

    pub(crate) async fn commit(self) {
        self.client.simple_query("COMMIT").await.unwrap();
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
        let rows = first.simple_query("SELECT pg_backend_pid()").await.unwrap();
        let pid = rows.iter().find_map(first_column).unwrap().parse().unwrap();
        let mut clients = vec![first];
        while let Ok(client) = past_the_pool(&address).await {
            clients.push(client);
            assert!(clients.len() < 1000, "the server takes any number of connections");
        }
        Self { clients, address, pid }
    }

    /// Whether one more would be refused, and none of them was thrown out.
    pub(crate) async fn is_full(&self) -> bool {
        let thrown_out = self.clients.iter().any(Client::is_closed);
        let refused = past_the_pool(&self.address).await.err();
        let state = refused.as_ref().and_then(tokio_postgres::Error::code);
        !thrown_out && state == Some(&SqlState::TOO_MANY_CONNECTIONS)
    }
}

async fn past_the_pool(address: &str) -> Result<Client, tokio_postgres::Error> {
    connect_to_port(address, 5432).await
}
