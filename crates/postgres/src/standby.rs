//! Standbys, as seen by the server that they are connected to.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// A standby that is connected to the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The standby's `application_name`. It must be the name of its node in the cluster.
    pub name: String,
    pub address: Option<IpAddr>,
    /// `pg_stat_replication.state`: `streaming`, `catchup`, `startup`, `backup`.
    pub state: String,
    /// `pg_stat_replication.sync_state`: `sync`, `potential`, `quorum`, `async`.
    pub sync_state: String,
    /// Bytes of WAL that the standby has not replayed yet.
    pub replay_lag_bytes: u64,
}

impl Standby {
    /// Whether commits wait for it, alone or as part of a quorum.
    pub fn is_synchronous(&self) -> bool {
        self.state == "streaming" && ["sync", "quorum"].contains(&self.sync_state.as_str())
    }

    /// How far it has replayed WAL. `written` is how far the primary had written it then.
    pub fn replayed(&self, written: Lsn) -> Lsn {
        Lsn(written.0.saturating_sub(self.replay_lag_bytes))
    }

    /// The sort key for choosing where to move the primary. The lowest value wins: the least WAL to replay. The lag
    /// is rounded to large steps, so repeated checks choose the same one of several standbys that keep up.
    pub fn rank(&self) -> (u64, &str) {
        (self.replay_lag_bytes >> 24, &self.name)
    }
}

/// The names under which several servers stream, and these servers. For example, somebody started a copy of a node.
pub fn duplicates(standbys: &[Standby]) -> BTreeMap<&str, Vec<&Standby>> {
    let streaming = standbys.iter().filter(|standby| standby.state == "streaming");
    shared_names(streaming.map(|standby| (standby.name.as_str(), standby)))
}

/// The names that occur more than once, and what has them.
pub fn shared_names<'a, T>(named: impl Iterator<Item = (&'a str, T)>) -> BTreeMap<&'a str, Vec<T>> {
    let mut found: BTreeMap<_, Vec<T>> = BTreeMap::new();
    named.for_each(|(name, one)| found.entry(name).or_default().push(one));
    found.retain(|_, all| all.len() > 1);
    found
}
