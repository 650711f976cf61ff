//! Clients that insert rows with a sequence, and remember each commit that was acknowledged.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{task::JoinHandle, time::sleep};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use super::{
    server::Server,
    world::{DATABASES, World},
};
use crate::support::eventually;

pub(super) async fn connect(port: u16, database: &str) -> Result<Client, tokio_postgres::Error> {
    let mut config = tokio_postgres::Config::new();
    let (client, connection) =
        config.host("127.0.0.1").port(port).user("app").dbname(database).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

#[derive(Debug, Default)]
pub(super) struct Written {
    /// The database, the ID, and the version of the server that took it, in the order of the acknowledgements.
    pub commits: Vec<(&'static str, u64, u32)>,
    /// Of the clients of PgBouncer.
    pub errors: Vec<String>,
    /// How many commits each client of PgBouncer had.
    counts: [usize; 4],
}

pub(super) struct Load {
    written: Arc<Mutex<Written>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Load {
    /// Two clients of PgBouncer for each database.
    pub(super) async fn start(world: &World) -> Self {
        let mut load = Self { written: Arc::default(), stop: Arc::default(), tasks: Vec::new() };
        for client in 0..4 {
            load.add(world.pgbouncer.port, DATABASES[client % 2], Some(client));
        }
        load.goes_on().await;
        load
    }

    /// Adds a client for each cluster that bypasses PgBouncer, and tries again after every error.
    pub(super) fn bypass(&mut self, world: &World) {
        for server in [&world.old, world.new()] {
            self.add(server.wire.port, "app", None);
        }
    }

    fn add(&mut self, port: u16, database: &'static str, pooled: Option<usize>) {
        let (written, stop) = (self.written.clone(), self.stop.clone());
        self.tasks.push(tokio::spawn(async move {
            let mut kept = None;
            while !stop.load(Ordering::Relaxed) {
                let result = insert(&mut kept, port, database).await;
                let pause = if result.is_ok() { 10 } else { 100 };
                written.lock().unwrap().note(database, pooled, result);
                sleep(Duration::from_millis(pause)).await;
            }
        }));
    }

    /// Waits until each client of PgBouncer has committed again.
    pub(super) async fn goes_on(&self) {
        let counts = || self.written.lock().unwrap().counts;
        let before = counts();
        let all = async || match counts().iter().zip(before).all(|(now, before)| *now > before + 1)
        {
            true => Ok(()),
            false => Err(self.written.lock().unwrap().errors.last().cloned()),
        };
        eventually("all clients commit", all).await;
    }

    pub(super) async fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            pgcm_testing::ends("a client", task).await.unwrap();
        }
        std::mem::take(&mut self.written.lock().unwrap())
    }
}

async fn insert(
    kept: &mut Option<Client>,
    port: u16,
    database: &str,
) -> Result<(u64, u32), tokio_postgres::Error> {
    let client = match kept.take() {
        Some(client) => client,
        None => connect(port, database).await?,
    };
    let sql = "INSERT INTO ledger DEFAULT VALUES RETURNING id, current_setting('server_version_num')::int / 10000";
    let row = client.simple_query(sql).await?.into_iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            Some((row.get(0)?.parse().ok()?, row.get(1)?.parse().ok()?))
        }
        _ => None,
    });
    *kept = Some(client);
    Ok(row.unwrap())
}

impl Written {
    fn note(
        &mut self,
        database: &'static str,
        pooled: Option<usize>,
        result: Result<(u64, u32), tokio_postgres::Error>,
    ) {
        match result {
            Ok((id, version)) => {
                self.commits.push((database, id, version));
                pooled.into_iter().for_each(|client| self.counts[client] += 1);
            }
            Err(error) => {
                let is_twice =
                    error.code() == Some(&tokio_postgres::error::SqlState::UNIQUE_VIOLATION);
                assert!(!is_twice, "a sequence has given a value twice: {error:?}");
                self.errors.extend(pooled.map(|_| format!("{error:?}")));
            }
        }
    }

    /// Asserts that `server` has every commit, and that no ID was given twice.
    pub(super) async fn is_all_in(&self, server: &Server) {
        for database in DATABASES {
            let stored = server.sql(database, "SELECT string_agg(id::text, ' ') FROM ledger").await;
            let mut stored: HashSet<u64> =
                stored.split(' ').map(|it| it.parse().unwrap()).collect();
            let own = self.commits.iter().filter(|it| it.0 == database);
            let lost = Vec::from_iter(own.filter(|it| !stored.remove(&it.1)));
            assert!(lost.is_empty(), "lost, or given twice: {lost:?}");
        }
    }

    /// How often the server changes, if commits are in the order of their IDs. Two open clusters would take turns.
    pub(super) fn changes_of_side(&self) -> usize {
        let mut own = Vec::from_iter(self.commits.iter().filter(|it| it.0 == "app"));
        own.sort();
        own.windows(2).filter(|pair| pair[0].2 != pair[1].2).count()
    }
}
