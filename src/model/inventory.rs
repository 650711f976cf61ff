//! What an agent has, for the checks that compare several agents.

use pgcm_postgres::{
    observer::{Session, Slot},
    terminated::Backend,
};

use crate::model::{Costs, Finding};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    pub slots: Vec<Slot>,
    /// Only on the primary and the target.
    pub sessions: Vec<Session>,
    /// Versions of the libraries by which its Postgres sorts text.
    pub collations: Vec<String>,
    /// `USER:SALT` for each SCRAM secret that its Postgres has or its PgBouncer knows.
    pub secrets: Vec<String>,
    /// `shared_preload_libraries` of its Postgres, if it is known.
    pub preloaded_libraries: Option<String>,
    /// The libraries and extensions that its Postgres has. Only on the primary and the target, and with many databases.
    pub extension_files: Vec<String>,
    /// `NAME = VALUE` for settings of its Postgres that clients notice.
    pub client_settings: Vec<String>,
    /// Those of its PgBouncers, if they are known.
    pub connections: Option<Connections>,
    /// How many connections its Postgres accepts, or its pools may open to the primary. 0 if that is not known.
    pub connection_limit: u64,
    pub costs: Costs,
    /// What it could not find out. An empty list above would otherwise pass every check.
    pub gaps: Vec<Finding>,
}

/// The connections of PgBouncers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Connections {
    /// To Postgres, or to another PgBouncer.
    pub servers: Vec<Backend>,
    /// The ports from which clients on other machines have connected.
    pub client_ports: Vec<u16>,
    /// Whether `pgcm load-balancer` has changed this machine's HAProxy.
    pub has_rerouted_balancer: bool,
}
