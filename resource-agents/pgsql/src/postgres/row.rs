//! What the primary currently knows about a standby, or about another receiver of its WAL.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use pgcm_postgres::{lsn::Lsn, standby::shared_names};

/// One standby, as the primary's `pg_stat_replication` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    /// The standby's `application_name`, which is the name of its node.
    pub(crate) name: String,
    /// Where it connects from. `None` over a Unix socket.
    pub(crate) address: Option<IpAddr>,
    pub(crate) streaming: bool,
    /// `sync_state` is `sync` or `quorum`.
    pub(crate) is_sync: bool,
    pub(crate) flushed: Lsn,
    /// How long ago its connection began.
    pub(crate) connected: Duration,
    /// How old the first WAL is that it has received but not replayed.
    pub(crate) replays_late: Duration,
}

/// The connection of the standby `name`, if it streams.
///
/// `None` if several connections stream under this name. Postgres takes a confirmation from any of them, so nobody knows
/// which server has a commit.
pub(crate) fn streaming<'a>(rows: &'a [Row], name: &str) -> Option<&'a Row> {
    let mut found = rows.iter().filter(|row| row.streaming && row.name == name);
    found.next().filter(|_| found.next().is_none())
}

/// The names under which several connections stream, and these connections.
pub(crate) fn duplicates(rows: &[Row]) -> BTreeMap<&str, Vec<&Row>> {
    shared_names(rows.iter().filter(|row| row.streaming).map(|row| (row.name.as_str(), row)))
}

/// A standby, a logical consumer or an archive that is connected now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Receiver {
    /// The `application_name`. A standby has the name of its node.
    pub(crate) name: String,
    /// The process that sends to it.
    pub(crate) walsender: u32,
    /// How many bytes of WAL it has not confirmed. The maximum if it never confirmed any.
    pub(crate) lacks: u64,
    /// Whether it has a logical slot that standbys copy. It then gets from the new primary what it lacks.
    pub(crate) has_failover_slot: bool,
}
