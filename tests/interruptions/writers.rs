//! Clients that commit continuously, one through each PgBouncer.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use pgcm_testing::ledger::{Ledger, Session, Writer, rows};
use tokio_postgres::{Client, Error};

pub(crate) struct Writers {
    began: Instant,
    ledger: Ledger<String>,
}

impl Writers {
    /// Starts one client for each of `ports`. Its rows begin with `name`.
    pub(crate) fn start(ports: &[u16], name: &str) -> Self {
        let mut ledger = Ledger::default();
        for port in ports {
            let writer = Writer {
                name: format!("{name}-{port}"),
                conninfo: format!("host=127.0.0.1 port={port} user=postgres dbname=app"),
                pause: Duration::from_millis(15),
                ..Writer::default()
            };
            ledger.add(writer, |session, name, number| Box::pin(insert(session, name, number)));
        }
        Self { began: Instant::now(), ledger }
    }

    pub(crate) async fn all_commit(&self, when: &str) {
        self.ledger.all_commit(1, when).await;
    }

    /// Stops the clients. Returns the longest time that any of them had no commit, all acknowledged rows, and
    /// all errors with their times.
    pub(crate) async fn stop(self) -> (Duration, HashSet<String>, Vec<(String, Instant)>) {
        let (mut longest, mut rows, mut errors) = (Duration::ZERO, HashSet::new(), Vec::new());
        let mut last_commits = HashMap::new();
        for entry in self.ledger.stop().await {
            let before = last_commits.entry(entry.writer.name.clone()).or_insert(self.began);
            errors.extend(entry.error().zip(Some(entry.ended)));
            if let Ok(id) = entry.outcome {
                longest = longest.max(entry.ended - std::mem::replace(before, entry.ended));
                rows.insert(id);
            }
        }
        (last_commits.values().map(Instant::elapsed).fold(longest, Duration::max), rows, errors)
    }
}

async fn insert(session: &Session, name: &str, number: u64) -> Result<String, Error> {
    let id = format!("{name}-{number}");
    session.client.simple_query(&format!("INSERT INTO acknowledged VALUES ('{id}')")).await?;
    Ok(id)
}

/// Returns the stored rows, read through `client`.
pub(crate) async fn stored(client: &Client) -> Result<HashSet<String>, String> {
    let answer = client.simple_query("SELECT id FROM acknowledged").await;
    let answer = answer.map_err(|error| format!("cannot read what is stored: {error:?}"))?;
    Ok(rows(&answer).filter_map(|row| row.get(0).map(str::to_owned)).collect())
}
