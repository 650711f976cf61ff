//! Clients that insert rows with a sequence, and remember each commit that was acknowledged.

use std::{collections::HashSet, time::Duration};

use pgcm_testing::ledger::{self, Entry, Failure, Ledger, Session, Writer, rows};
use tokio_postgres::{Client, Error, error::SqlState};

use super::{
    server::Server,
    world::{DATABASES, World},
};

fn conninfo(port: u16, database: &str) -> String {
    format!("host=127.0.0.1 port={port} user=app dbname='{}'", database.replace('\'', "\\'"))
}

pub(super) async fn connect(port: u16, database: &str) -> Result<Client, Error> {
    ledger::connect(&conninfo(port, database)).await
}

/// The database, the ID, and the version of the server that took it.
type Commit = (String, u64, u32);

#[derive(Debug)]
pub(super) struct Written {
    /// In the order of the acknowledgements.
    pub commits: Vec<Commit>,
    /// Of the clients of PgBouncer.
    pub errors: Vec<String>,
}

pub(super) struct Load(Ledger<Commit>);

impl Load {
    /// Two clients of PgBouncer for each database.
    pub(super) async fn start(world: &World) -> Self {
        let mut load = Self(Ledger::default());
        for client in 0..4 {
            load.add(world.pgbouncer.port, DATABASES[client % 2], false);
        }
        load.goes_on().await;
        load
    }

    /// Adds a client for each cluster that bypasses PgBouncer, and tries again after every error.
    pub(super) fn bypass(&mut self, world: &World) {
        for server in [&world.old, world.new()] {
            self.add(server.wire.port, "app", true);
        }
    }

    fn add(&mut self, port: u16, database: &str, bypasses: bool) {
        let (name, conninfo) = (database.to_owned(), conninfo(port, database));
        let (pause, retry) = (Duration::from_millis(10), Duration::from_millis(100));
        let writer = Writer { name, conninfo, bypasses, pause, retry, ..Writer::default() };
        self.0.add(writer, |session, database, _| Box::pin(insert(session, database)));
    }

    /// Waits until each client of PgBouncer has committed again.
    pub(super) async fn goes_on(&self) {
        self.0.all_commit(1, "again").await;
    }

    pub(super) async fn stop(self) -> Written {
        let entries = self.0.stop().await;
        for entry in &entries {
            if let Err(Failure::Commit(error)) = &entry.outcome {
                let is_twice = error.code() == Some(&SqlState::UNIQUE_VIOLATION);
                assert!(!is_twice, "a sequence has given a value twice: {error:?}");
            }
        }
        let errors = entries.iter().filter_map(Entry::error).collect();
        Written { commits: entries.into_iter().filter_map(|it| it.outcome.ok()).collect(), errors }
    }
}

async fn insert(session: &Session, database: &str) -> Result<Commit, Error> {
    let sql = "INSERT INTO ledger DEFAULT VALUES RETURNING id, current_setting('server_version_num')::int / 10000";
    let answer = session.client.simple_query(sql).await?;
    let value = |column| rows(&answer).next().and_then(|row| row.get::<usize>(column)).unwrap();
    Ok((database.to_owned(), value(0).parse().unwrap(), value(1).parse().unwrap()))
}

impl Written {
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
