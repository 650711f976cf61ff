//! A transaction that was ended because it delayed a pause or a promotion.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

/// Identifies the session. It never contains the text of the statements: that may contain secrets, and this data is
/// sent to other machines and to etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminated {
    /// Process ID of the Postgres backend.
    pub pid: i32,
    pub user: String,
    pub database: String,
    pub application: String,
    /// `active`, `idle in transaction`, …
    pub state: String,
    /// How long the transaction had been open.
    pub age_ms: u64,
    /// The address of its client. Empty if it is not known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub client: String,
}

/// The one form in which pgcm names a session.
impl fmt::Display for Terminated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pid, user, database, application, state, age_ms, client } = self;
        let from = if client.is_empty() { "" } else { " from " };
        write!(f, "PID {pid} ({user} on {database}{from}{client}, {application:?}, {state}")?;
        match age_ms {
            0 => f.write_str(")"),
            _ => write!(f, " for {:.1}s)", Duration::from_millis(*age_ms).as_secs_f64()),
        }
    }
}

/// A connection from PgBouncer to Postgres, with values that both ends know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    pub pid: u32,
    /// Port of PgBouncer's end; 0: a Unix socket.
    pub port: u16,
}
