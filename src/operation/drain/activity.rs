//! Puts together what the PgBouncers and the primary report about clients. No IO.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use pgcm_postgres::observer::Session;

use crate::{
    model::Primary,
    pgbouncer::{backend::Backend, shown::is_among},
    rpc::{agent::Agent, pb},
};

/// The transaction age that is assumed for a session that nobody allowed to be disconnected: one hour.
const KEPT_MS: u64 = 3_600_000;

/// What clients do at one moment. Each session has the name that its database has in PgBouncer.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientActivity {
    /// The transactions that a pause would wait for.
    pub open: Vec<Session>,
    /// Clients that wait in PgBouncer, each with its wait as its transaction.
    pub waiting: Vec<Session>,
    /// The databases of PgBouncer that have clients, by name.
    pub databases: BTreeMap<String, Database>,
    /// How many connections to Postgres all pools have, or are opening.
    pub servers: u64,
    /// After this time a waiting client gets an error.
    pub wait_limit: Option<Duration>,
    /// The connections that are to be disconnected at the last moment, each with the address of its client.
    pub disconnectable: Vec<(pb::Backend, String)>,
}

/// The activity of one database, summed over all PgBouncers that have its name.
#[derive(Debug, Clone, Default)]
pub(super) struct Database {
    /// How many transactions have ended in this database.
    pub transactions: u64,
    /// A pause by name is impossible, or would not hold all clients: one in a session pool has its server already.
    pub is_unholdable: bool,
    /// Whether the database leads to the primary. Otherwise it is probably for reads.
    pub is_at_primary: bool,
    /// The agents at whose PgBouncers the database has clients.
    pub agents: Vec<String>,
}

impl ClientActivity {
    /// Merges the `transactions` of the `primary` with what the PgBouncers report. Sessions of the databases
    /// `disconnectable` may be disconnected.
    pub(super) fn new(
        primary: &Primary,
        transactions: Vec<Session>,
        pooled: Vec<(&Agent, pb::ActivityResponse)>,
        disconnectable: &[String],
    ) -> Self {
        let by_pid: HashMap<i32, Session> =
            transactions.into_iter().map(|it| (it.pid, it)).collect();
        let mut clients = Self::default();
        for (agent, activity) in pooled {
            let is_primary = |server: &str| {
                let backend = Backend::new(server).seen_from(&agent.host);
                backend.is_only_at(Some(&primary.name), Some(primary.address))
            };
            for pb::Use { session, backend, server, is_kept } in activity.uses {
                let mut session = Session::from(session.unwrap_or_default());
                let is_disconnectable = is_kept && is_among(&session.database, disconnectable);
                if is_disconnectable && is_primary(&server) {
                    clients.disconnectable.extend(backend.map(|it| (it, session.client.clone())));
                }
                match by_pid.get(&session.pid).filter(|_| is_primary(&server)) {
                    _ if is_kept && !is_disconnectable => {
                        (session.state, session.transaction_ms) =
                            ("in a session pool".to_owned(), None);
                    }
                    Some(known) => {
                        (session.state, session.transaction_ms) =
                            (known.state.clone(), known.transaction_ms)
                    }
                    // It has just ended, or its server is the PgBouncer of the primary's node, which reports it too.
                    None if is_disconnectable || is_primary(&server) => continue,
                    None => {}
                }
                clients.open.push(session);
            }
            clients.waiting.extend(activity.waiting.into_iter().map(Session::from));
            for one in activity.databases {
                let database = clients.databases.entry(one.name).or_default();
                database.transactions += one.transactions;
                database.is_unholdable |= one.has_sessions || one.is_unholdable;
                database.is_at_primary |= is_primary(&one.host);
                database.agents.push(agent.peer.name().to_owned());
            }
            clients.servers += activity.servers;
            let wait_limit = activity.patience_ms.map(Duration::from_millis);
            clients.wait_limit = clients.wait_limit.into_iter().chain(wait_limit).min();
        }
        clients
    }
}

/// How long `session` has kept a pause from ending.
pub(super) fn age(session: &Session) -> Duration {
    Duration::from_millis(session.transaction_ms.unwrap_or(KEPT_MS))
}
