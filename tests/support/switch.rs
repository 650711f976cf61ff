//! What the tests of a major upgrade share: clients that insert rows with a sequence, faults, and the verdict on a switch.

use std::{collections::HashSet, time::Duration};

use pgcm::exit::Exit;
use pgcm_testing::ledger::{Entry, Failure, Ledger, Session, Writer, rows};
use serde::Deserialize;
use tokio_postgres::{Error, error::SqlState};

/// What a fault hits. Clients leave the source for the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Victim {
    Command,
    Etcd,
    Proxy,
    SourceSupervise,
    TargetSupervise,
    Source,
    Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    Kill,
    Freeze,
    CutOff,
}

/// Asserts that the exit code of a switch tells where clients are. One that asks for manual action cannot.
pub(crate) fn assert_exit_is_true(code: i32, has_moved: bool) {
    let stays = (Exit::Unreachable as i32..=Exit::PutBack as i32).contains(&code);
    let is_true = if has_moved { code == Exit::Done as i32 } else { stays };
    assert!(is_true || code == Exit::ManualAction as i32, "exit code {code}, moved: {has_moved}");
}

/// `server` has the options that say where it is.
pub(crate) fn conninfo(server: &str, database: &str) -> String {
    format!("{server} user=app password=app dbname='{}'", database.replace('\'', "\\'"))
}

/// The database, the ID, and the version of the server that took it.
type Commit = (String, u64, u32);

#[derive(Debug)]
pub(crate) struct Written {
    commits: Vec<Commit>,
    /// Of the clients of PgBouncer.
    pub errors: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Load {
    pooled: Ledger<Commit>,
    direct: Ledger<Commit>,
    /// Of direct clients that have ended.
    earlier: Vec<Entry<Commit>>,
}

impl Load {
    /// Four clients of the PgBouncer at `server`, which share the `databases`.
    pub(crate) async fn through(server: &str, databases: &[&str]) -> Self {
        let mut load = Self::default();
        for database in databases.iter().cycle().take(4) {
            load.pooled.add(writer(server, database), |it, name, _| Box::pin(insert(it, name)));
        }
        load.goes_on(1).await;
        load
    }

    /// Adds a client that bypasses PgBouncer, and tries again after every error.
    pub(crate) fn bypass(&mut self, server: &str) {
        let wait_limit = Some(Duration::from_secs(15));
        let writer = Writer { bypasses: true, wait_limit, ..writer(server, "app") };
        self.direct.add(writer, |it, name, _| Box::pin(insert(it, name)));
    }

    pub(crate) async fn end_bypass(&mut self) {
        self.earlier.extend(std::mem::take(&mut self.direct).stop().await);
    }

    /// Whether a server of this major `version` has taken a commit past PgBouncer.
    pub(crate) fn has_bypassed_to(&self, version: u32) -> bool {
        self.direct.entries().iter().flat_map(|it| &it.outcome).any(|it| version == it.2)
    }

    /// Waits until each client of PgBouncer has committed again, at most `factor` times the limit for hangs.
    pub(crate) async fn goes_on(&self, factor: u32) {
        self.pooled.all_commit(factor, "again").await;
    }

    pub(crate) async fn stop(mut self) -> Written {
        self.end_bypass().await;
        let mut entries = self.earlier;
        entries.extend(self.pooled.stop().await);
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

fn writer(server: &str, database: &str) -> Writer {
    let (name, conninfo) = (database.to_owned(), conninfo(server, database));
    let (pause, retry) = (Duration::from_millis(10), Duration::from_millis(100));
    Writer { name, conninfo, pause, retry, ..Writer::default() }
}

async fn insert(session: &Session, database: &str) -> Result<Commit, Error> {
    let sql = "INSERT INTO ledger DEFAULT VALUES RETURNING id, current_setting('server_version_num')::int / 10000";
    let answer = session.client.simple_query(sql).await?;
    let value = |column| rows(&answer).next().and_then(|row| row.get::<usize>(column)).unwrap();
    Ok((database.to_owned(), value(0).parse().unwrap(), value(1).parse().unwrap()))
}

impl Written {
    /// Asserts that a server has every commit, and that no ID was given twice. `ask` runs a query in a database of it.
    pub(crate) async fn is_all_at(&self, ask: impl AsyncFn(&str, &str) -> String) {
        for database in self.commits.iter().map(|it| &it.0).collect::<HashSet<_>>() {
            let stored = ask(database, "SELECT string_agg(id::text, ' ') FROM ledger").await;
            let mut stored: HashSet<u64> =
                stored.split_whitespace().map(|it| it.parse().unwrap()).collect();
            let own = self.commits.iter().filter(|it| it.0 == *database);
            let lost = Vec::from_iter(own.filter(|it| !stored.remove(&it.1)));
            assert!(lost.is_empty(), "lost, or given twice: {lost:?}");
        }
    }

    /// How often the server changes, if commits are in the order of their IDs. Two open clusters would take turns.
    pub(crate) fn changes_of_side(&self) -> usize {
        let mut own = Vec::from_iter(self.commits.iter().filter(|it| it.0 == "app"));
        own.sort();
        own.windows(2).filter(|pair| pair[0].2 != pair[1].2).count()
    }
}
