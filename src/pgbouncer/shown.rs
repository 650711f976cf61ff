//! The output of PgBouncer's admin console, as far as pgcm needs it.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use pgcm_postgres::{observer::Session, terminated::Backend};
use pgcm_system::span::millis;

/// Name of the console's own database, which is never pooled.
pub const CONSOLE: &str = "pgbouncer";
/// A database that no configuration names.
pub const UNNAMED: &str = "pgcm_unnamed_database";

/// Stands for a name that is not UTF-8, or for a part of it.
pub const NOT_TEXT: &str = "\u{fffd}";

/// A row of `SHOW DATABASES`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShownDatabase {
    pub name: String,
    /// `None`: a Unix socket.
    pub host: Option<String>,
    pub port: String,
    /// Paused or killed by name. A pause of all databases does not show here.
    pub paused: bool,
    /// New clients are refused.
    pub disabled: bool,
    /// Its own, or else the general one.
    pub min_pool_size: u64,
}

/// Those `shown` that are not where they are `wanted`, each with its entry there, if it has one. [`UNNAMED`] stands for all
/// databases without an entry of their own.
pub fn misplaced<'a>(
    wanted: &'a [ShownDatabase],
    shown: &'a [ShownDatabase],
) -> impl Iterator<Item = (&'a ShownDatabase, Option<&'a ShownDatabase>)> {
    let by_name: HashMap<&str, &ShownDatabase> = wanted.iter().map(|it| (&*it.name, it)).collect();
    // Several databases may have that name.
    shown.iter().filter(|it| it.name != NOT_TEXT).filter_map(move |database| {
        let entry = by_name.get(&*database.name).or_else(|| by_name.get(UNNAMED)).copied();
        entry.is_none_or(|it| !it.is_beside(database)).then_some((database, entry))
    })
}

/// Returns a sentence if a database is missing or [`misplaced`].
pub fn difference(wanted: &[ShownDatabase], shown: &[ShownDatabase]) -> Option<String> {
    // A database that was removed from the files sends nobody to a wrong place.
    if let Some((database, entry)) =
        misplaced(wanted, shown).find_map(|(it, entry)| Some((it, entry?)))
    {
        let at = |it: &ShownDatabase| {
            format!("{}:{}", it.host.as_deref().unwrap_or("a Unix socket"), it.port)
        };
        return Some(format!(
            "it has database {} at {}, not at {}",
            database.name,
            at(database),
            at(entry)
        ));
    }
    let known: HashSet<&str> = shown.iter().map(|database| database.name.as_str()).collect();
    let is_named = |name: &str| name != UNNAMED && !name.contains(NOT_TEXT);
    let missing = wanted
        .iter()
        .map(|it| &*it.name)
        .filter(|&name| is_named(name) && !known.contains(name))
        .min();
    missing.map(|name| format!("it does not know database {name}"))
}

/// Host and port.
pub type Place = (Option<String>, String);

impl ShownDatabase {
    pub fn place(&self) -> Place {
        (self.host.clone(), self.port.clone())
    }

    pub fn is_beside(&self, other: &Self) -> bool {
        (&self.host, &self.port) == (&other.host, &other.port)
    }
}

/// A database that is at one of the `former` places, and that no file names. `wanted` are the databases of the files, and
/// [`difference`] has found none.
///
/// A RELOAD does not make PgBouncer forget an entry `*` that was removed, nor the databases that clients used with it.
pub fn forgotten<'a>(
    wanted: &[ShownDatabase],
    shown: &'a [ShownDatabase],
    former: &HashSet<Place>,
) -> Option<&'a ShownDatabase> {
    if former.is_empty() || shown.len() <= wanted.len() {
        return None;
    }
    let names: HashSet<&str> = wanted.iter().map(|database| database.name.as_str()).collect();
    let places: HashSet<Place> = wanted.iter().map(ShownDatabase::place).collect();
    let is_old = |place: Place| former.contains(&place) && !places.contains(&place);
    let is_named = |name: &str| names.contains(name) || names.contains(UNNAMED);
    shown.iter().find(|database| !is_named(&database.name) && is_old(database.place()))
}

/// A row of `SHOW POOLS`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pool {
    pub database: String,
    pub user: String,
    /// `transaction`, `session` or `statement`.
    pub mode: String,
    /// Server connections in use: by a client, in a test query, or for a cancel request.
    pub busy_servers: u64,
    /// Server connections that wait for a client.
    pub idle_servers: u64,
    /// Server connections that are still logging in.
    pub logins: u64,
    /// Clients that have a server connection, or are idle.
    pub active_clients: u64,
    /// Clients that wait for a server connection.
    pub waiting_clients: u64,
    /// For how long the first of them has waited.
    pub longest_wait: Duration,
}

impl Pool {
    pub fn has_sessions(&self) -> bool {
        self.mode == "session"
    }

    pub fn has_clients(&self) -> bool {
        self.active_clients + self.waiting_clients > 0
    }

    /// Whether it has a connection to Postgres that has logged in.
    pub fn has_servers(&self) -> bool {
        self.busy_servers + self.idle_servers > 0
    }
}

/// A row of `SHOW CLIENTS` for a client that is not idle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BusyClient {
    /// PgBouncer has it since 1.24.
    pub id: Option<u64>,
    pub database: String,
    /// It has no connection to Postgres yet.
    pub is_waiting: bool,
}

/// Whether queries flow through PgBouncer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    Active,
    /// Paused or suspended. Some transactions may still be open.
    Held,
}

/// A connection on which PgBouncer may be waiting for Postgres.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Request {
    pub server: SocketAddr,
    /// Names the connection, and the second in which its login began or Postgres has last sent something on it.
    pub mark: String,
    pub database: String,
    pub is_login: bool,
    /// Whether its TLS handshake has begun. PgBouncer does not show whether that has ended.
    pub has_tls: bool,
}

/// An open transaction that prevents a PAUSE from completing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocker {
    /// Process ID of the Postgres backend, for `pg_stat_activity` and `pg_terminate_backend`.
    pub pid: Option<u32>,
    /// Address of Postgres; `None`: a Unix socket.
    pub server: Option<IpAddr>,
    /// Local port of PgBouncer's connection to Postgres.
    pub port: Option<u16>,
    pub database: String,
    pub user: String,
    /// Address of the client; `unix` for a local one.
    pub client: Option<String>,
    /// Number of the client in PgBouncer; `None` before 1.24.
    pub client_id: Option<u64>,
    /// How long the client has waited for the answer to its query. Zero between two queries.
    pub waited: Duration,
    pub application: Option<String>,
    pub is_replication: bool,
}

impl Blocker {
    /// `None` if PgBouncer does not know the PID or the port.
    pub fn backend(&self) -> Option<Backend> {
        let port = if self.server.is_some() { self.port? } else { 0 };
        Some(Backend { pid: self.pid?, port })
    }

    /// As far as PgBouncer knows it. Of its transaction, that is only the present query.
    pub fn session(&self) -> Session {
        Session {
            pid: self.pid.and_then(|pid| pid.try_into().ok()).unwrap_or(0),
            user: self.user.clone(),
            database: self.database.clone(),
            application: self.application.clone().unwrap_or_default(),
            state: if self.waited.is_zero() { "between two queries" } else { "active" }.to_owned(),
            client: self.client.clone().filter(|it| it != "unix").unwrap_or_default(),
            transaction_ms: Some(millis(self.waited)),
            ..Session::default()
        }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.session().fmt(f)
    }
}

/// Limits after which PgBouncer disconnects a client that waits, or that has waited.
pub const CLIENT_LIMITS: [&str; 4] =
    ["query_wait_timeout", "query_timeout", "transaction_timeout", "client_login_timeout"];

/// Whether `database` is one of `names`, in which `*` stands for all.
pub fn is_among(database: &str, names: &[String]) -> bool {
    names.iter().any(|name| name == "*" || name == database)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use pgcm_testing::Says;

    use super::*;

    fn shown(name: &str, host: &str) -> ShownDatabase {
        let (name, host, port) = (name.to_owned(), Some(host.to_owned()), "5432".to_owned());
        ShownDatabase { name, host, port, paused: false, disabled: false, min_pool_size: 0 }
    }

    #[test]
    fn each_database_must_be_where_a_new_pgbouncer_has_it() {
        let wanted = [shown("app", "pg02"), shown(UNNAMED, "pg02"), shown("reports", "other")];
        let difference = |databases: &[(&str, &str)]| {
            let databases = databases.iter().map(|(name, host)| shown(name, host));
            difference(&wanted, &databases.collect::<Vec<_>>())
        };
        assert_eq!(difference(&[("app", "pg02"), ("reports", "other")]), None);
        assert_eq!(difference(&[("app", "pg02"), ("any", "pg02"), ("reports", "other")]), None);
        for (databases, words) in [
            (
                &[("app", "pg01"), ("reports", "other")][..],
                "database app at pg01:5432, not at pg02",
            ),
            (&[("app", "pg02"), ("any", "pg01")], "database any at pg01:5432"),
            (&[("app", "pg02")], "does not know database reports"),
        ] {
            let difference = difference(databases).expect(words);
            assert!(difference.says(words), "{difference}");
        }
    }

    #[test]
    fn a_database_that_no_file_names_must_not_be_at_a_former_place() {
        let (former, none) = (HashSet::from([shown("", "pg01").place()]), HashSet::new());
        let has = [shown("app", "pg02"), shown("any", "pg01")];
        let name = |wanted: &[ShownDatabase], former| {
            forgotten(wanted, &has, former).map(|database| database.name.as_str())
        };
        assert_eq!(name(&[shown("app", "pg02")], &former), Some("any"));
        assert_eq!(name(&[shown("app", "pg02")], &none), None);
        assert_eq!(name(&[shown("app", "pg01")], &former), None);
        assert_eq!(name(&[shown("app", "pg02"), shown("any", "pg01")], &former), None);
    }

    #[test]
    fn a_hundred_thousand_databases_are_compared_at_once() {
        let all: Vec<_> = (0..100_000).map(|n| shown(&format!("tenant_{n}"), "pg01")).collect();
        let begun = Instant::now();
        assert_eq!(difference(&all, &all), None);
        // Comparing each with each would take minutes.
        pgcm_testing::goal(
            "100,000 databases are compared",
            begun.elapsed(),
            Duration::from_secs(5),
        );
    }
}
