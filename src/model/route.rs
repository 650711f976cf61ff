//! Where the databases of a machine's PgBouncers connect now.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

/// A PgBouncer can have thousands of databases, so a route names only this many.
const NAMED: usize = 3;

/// The databases that connect to one place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Route {
    /// As in PgBouncer's option `host`. Empty for a Unix socket.
    pub host: String,
    pub port: u32,
    /// The names of the first few.
    pub databases: Vec<String>,
    /// How many there are besides those.
    pub more_databases: u32,
}

impl Route {
    /// Groups databases by their host and port. A database that several processes have counts once.
    pub fn group(databases: impl IntoIterator<Item = (String, String, u32)>) -> Vec<Self> {
        let mut places: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for (name, host, port) in databases {
            places.entry((host, port)).or_default().insert(name);
        }
        let route = |((host, port), names): (_, BTreeSet<String>)| Self {
            host,
            port,
            more_databases: names.len().saturating_sub(NAMED).try_into().unwrap_or(u32::MAX),
            databases: names.into_iter().take(NAMED).collect(),
        };
        places.into_iter().map(route).collect()
    }
}
