//! The cluster as pgcm publishes it: the value of `/cluster`.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr, time::Duration};

use pgcm_postgres::standby::Standby;
use serde::{Deserialize, Serialize};

use crate::model::{LeaderLock, Member};

/// Key of the primary's address, below the namespace.
pub const MASTER: &str = "/master";
/// Key of the cluster view, below the namespace.
pub const CLUSTER: &str = "/cluster";

/// The key that says that Postgres on `node` is about to stop, below the namespace. It has a lease.
pub fn leaving_key(node: &str) -> String {
    format!("/leaving/{node}")
}

/// An unchanged view is written again when it is older than this. Each write takes space in etcd until etcd is compacted.
pub(crate) const REFRESH: Duration = Duration::from_secs(60);

/// State of a standby that runs without being connected to the primary.
pub const DISCONNECTED: &str = "disconnected";
/// State of a standby that gets WAL only from the archive, because the operator chose that.
pub const DETACHED: &str = "archive";

/// The primary and its standbys, as seen by supervise on the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    pub primary: Primary,
    /// All other nodes with a Postgres. Other receivers of WAL are not listed.
    pub standbys: Vec<Standby>,
    /// The standbys that may take over although no commit waits for them, because the operator chose that. Empty if a
    /// standby should be synchronous.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub asynchronous: Vec<String>,
    /// Nodes that are not members of the cluster now: lost or stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offline: Vec<String>,
    /// Standbys whose Postgres does not run, although the node is there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<String>,
    /// The standbys that stream from another standby, and the name of that one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upstreams: BTreeMap<String, String>,
    /// The standbys that clients reach at another address than the one from which they replicate, and the latter.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replication_addresses: BTreeMap<String, IpAddr>,
    /// The standbys whose data is recent enough for clients that only read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readers: Vec<String>,
    /// Connected standbys that the cluster manager would not promote, for example because a constraint bans them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfit: Vec<String>,
    /// Nodes that the operator keeps from becoming synchronous.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub never_synchronous: Vec<String>,
    /// Standbys that commits wait for already, but that the cluster manager would promote only in a moment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed: Vec<String>,
    /// How much the operator prefers nodes as the next primary. Those with the usual priority are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub priorities: BTreeMap<String, i64>,
    /// The port of Postgres on each node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    /// Only a proxy sets this, for its own files: the port that templates name, while an upgrade gives the nodes others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usual_port: Option<u16>,
    /// Proxies use it while the primary's supervise does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_lock: Option<LeaderLock>,
    /// Where the primary's supervise serves HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_port: Option<u16>,
    /// Whether this part of the cluster had quorum. Only views with quorum are published.
    pub quorum: bool,
    /// System identifier of Postgres: the same on all nodes that come from one `initdb`.
    pub system_identifier: String,
    /// When this was seen, RFC 3339 in UTC. People see it if the view is old, and the daemons tell by it which view is newer.
    pub observed_at: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    /// The cluster manager's name of the node.
    pub name: String,
    pub address: IpAddr,
    pub timeline: u32,
}

impl ClusterView {
    /// A view of a cluster with quorum, of which nothing else is known.
    pub fn new(primary: Primary, standbys: Vec<Standby>) -> Self {
        Self {
            primary,
            standbys,
            asynchronous: Vec::new(),
            offline: Vec::new(),
            stopped: Vec::new(),
            upstreams: BTreeMap::new(),
            replication_addresses: BTreeMap::new(),
            readers: Vec::new(),
            unfit: Vec::new(),
            never_synchronous: Vec::new(),
            unconfirmed: Vec::new(),
            priorities: BTreeMap::new(),
            ports: BTreeMap::new(),
            usual_port: None,
            leader_lock: None,
            web_port: None,
            quorum: true,
            system_identifier: String::new(),
            observed_at: String::new(),
        }
    }

    /// The standby that becomes the primary in a planned failover, unless the operator names another one: a synchronous
    /// one, or one that is asynchronous because the operator chose that. If all of them are unfit, the checks say why.
    pub fn next_primary(&self) -> Option<&Standby> {
        let may = |one: &&Standby| one.is_synchronous() || self.asynchronous.contains(&one.name);
        let candidates = self.standbys.iter().filter(may);
        candidates.min_by_key(|standby| {
            let (lag, name) = standby.rank();
            let priority = self.priorities.get(name).copied().unwrap_or(Member::PRIORITY);
            (self.unfit.contains(&standby.name), lag, Reverse(priority), name)
        })
    }

    /// Whether the cluster manager would promote a standby that has every commit, if the primary failed now.
    pub fn has_successor(&self) -> bool {
        let is_allowed = |name| !self.unfit.contains(name) && !self.unconfirmed.contains(name);
        self.standbys.iter().any(|standby| standby.is_synchronous() && is_allowed(&standby.name))
    }

    /// The name of the node that somebody means by `given`: its name in any case, or its address. Otherwise `given`.
    pub fn node<'a>(&'a self, given: &'a str) -> &'a str {
        let standbys = self.standbys.iter().map(|standby| (&standby.name, standby.address));
        let nodes = standbys.chain([(&self.primary.name, Some(self.primary.address))]);
        let address: Option<IpAddr> = given.parse().ok();
        let fitting = nodes.filter(|(name, at)| {
            name.eq_ignore_ascii_case(given) || (at.is_some() && *at == address)
        });
        match fitting.collect::<Vec<_>>()[..] {
            [(name, _)] => name,
            _ => given,
        }
    }

    /// The names of the primary and its standbys.
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        let standbys = self.standbys.iter().map(|standby| &standby.name);
        std::iter::once(&self.primary.name).chain(standbys)
    }

    /// The name and address of each standby that has one.
    pub fn others(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.standbys.iter().filter_map(|it| Some((it.name.as_str(), it.address?)))
    }

    /// This view after a standby has become the `primary`, if nothing else is known. Nobody is known to stream from it yet.
    pub fn after_promotion(&self, primary: Primary) -> Self {
        let others = self.others().chain([(&*self.primary.name, self.primary.address)]);
        let standby = |(name, address): (&str, IpAddr)| Standby {
            name: name.to_owned(),
            address: Some(address),
            state: DISCONNECTED.to_owned(),
            sync_state: String::new(),
            replay_lag_bytes: 0,
        };
        let standbys = others.filter(|(name, _)| *name != primary.name).map(standby).collect();
        Self { primary, standbys, readers: Vec::new(), upstreams: BTreeMap::new(), ..self.clone() }
    }

    /// Whether `other` is a view of the same cluster with a newer primary.
    pub fn is_before(&self, other: &Self) -> bool {
        self.system_identifier == other.system_identifier
            && self.primary.timeline < other.primary.timeline
    }

    /// Whether `other` names another primary of the same cluster with the same timeline. The timelines then do not show
    /// which one is newer.
    pub fn is_rival_of(&self, other: &Self) -> bool {
        self.system_identifier == other.system_identifier
            && self.primary.timeline == other.primary.timeline
            && self.primary.name != other.primary.name
    }

    /// The names of the standbys that are streaming.
    pub fn streaming(&self) -> impl Iterator<Item = &str> {
        let streaming = self.standbys.iter().filter(|standby| standby.state == "streaming");
        streaming.map(|standby| standby.name.as_str())
    }

    /// The names of the standbys that stream from the primary itself, and that the cluster manager may promote.
    pub fn promotable(&self) -> impl Iterator<Item = &str> {
        let is_unfit = |name: &str| self.unfit.iter().any(|it| it == name);
        self.streaming().filter(move |it| !is_unfit(it) && !self.upstreams.contains_key(*it))
    }

    /// The names of the streaming standbys that a cluster manager with `potential` standbys may make synchronous. It
    /// also takes one that it would not promote, if it has no other.
    pub fn may_be_synchronous(&self) -> impl Iterator<Item = &str> {
        let may = |it: &&Standby| {
            it.state == "streaming"
                && !self.upstreams.contains_key(&it.name)
                && !self.never_synchronous.contains(&it.name)
                && (it.sync_state != "async" || self.unfit.contains(&it.name))
        };
        self.standbys.iter().filter(may).map(|it| it.name.as_str())
    }

    /// Those of [`Self::promotable`] that are synchronous, can become so, or need not be.
    pub fn possible_successors(&self) -> impl Iterator<Item = &str> {
        let is_barred =
            |it: &Standby| it.sync_state == "async" && !self.asynchronous.contains(&it.name);
        self.promotable()
            .filter(move |name| !self.standbys.iter().any(|it| it.name == *name && is_barred(it)))
    }

    /// Whether `other` is the same, ignoring values that change all the time.
    pub fn same_facts(&self, other: &Self) -> bool {
        let still = |view: &Self| {
            let mut view = view.clone();
            view.observed_at.clear();
            view.standbys.iter_mut().for_each(|standby| standby.replay_lag_bytes = 0);
            view
        };
        still(self) == still(other)
    }

    /// Whether each standby lags by about as much as in `other`: both times by less than 1 MiB, or by the same power of
    /// two.
    pub fn lags_like(&self, other: &Self) -> bool {
        let about = |view: &Self| -> Vec<u32> {
            let lags = view.standbys.iter().map(|standby| standby.replay_lag_bytes >> 20);
            lags.map(|mib| u64::BITS - mib.leading_zeros()).collect()
        };
        about(self) == about(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::proxy::desired::tests::view;

    fn with(standbys: Vec<Standby>) -> ClusterView {
        ClusterView { standbys, ..view("127.0.0.1") }
    }

    fn standby(name: &str, sync_state: &str, replay_lag_bytes: u64) -> Standby {
        Standby {
            name: name.to_owned(),
            address: None,
            state: "streaming".to_owned(),
            sync_state: sync_state.to_owned(),
            replay_lag_bytes,
        }
    }

    #[test]
    fn an_idle_cluster_lags_the_same_all_the_time() {
        let view = |lag| with(vec![standby("pg02", "sync", lag)]);
        for (one, other, alike) in
            [(0, 900_000, true), (0, 2 << 20, false), (9 << 20, 15 << 20, true)]
        {
            assert_eq!(view(one).lags_like(&view(other)), alike, "{one} {other}");
        }
    }

    #[test]
    fn of_a_quorum_the_one_with_the_least_to_replay_takes_over() {
        for (first, second, expected) in [
            (standby("pg02", "quorum", 0), standby("pg03", "quorum", 0), "pg02"),
            (standby("pg02", "quorum", 4096), standby("pg03", "quorum", 0), "pg02"),
            (standby("pg02", "quorum", 1 << 30), standby("pg03", "quorum", 0), "pg03"),
            (standby("pg02", "potential", 0), standby("pg03", "sync", 4096), "pg03"),
        ] {
            let view = with(vec![first, second]);
            assert_eq!(view.next_primary().map(|s| s.name.as_str()), Some(expected));
        }
    }

    #[test]
    fn a_banned_member_of_a_quorum_takes_over_only_if_there_is_no_other() {
        let mut view = with(vec![standby("pg02", "quorum", 0), standby("pg03", "quorum", 1 << 30)]);
        view.unfit = vec!["pg02".to_owned()];
        assert_eq!(view.next_primary().map(|s| s.name.as_str()), Some("pg03"));
        view.standbys.pop();
        assert_eq!(view.next_primary().map(|s| s.name.as_str()), Some("pg02"));
    }

    #[test]
    fn a_priority_decides_between_standbys_that_keep_up() {
        for (lag, expected) in [(4096, "pg03"), (1 << 30, "pg02")] {
            let mut view = with(vec![standby("pg02", "quorum", 0), standby("pg03", "quorum", lag)]);
            view.priorities.insert("pg03".to_owned(), 2);
            assert_eq!(view.next_primary().map(|s| s.name.as_str()), Some(expected));
        }
    }

    #[test]
    fn a_synchronous_standby_is_a_successor_only_if_its_manager_would_promote_it() {
        let view = with(vec![standby("pg02", "sync", 0), standby("pg03", "potential", 0)]);
        assert!(view.has_successor());
        let named = || vec!["pg02".to_owned()];
        assert!(!ClusterView { unfit: named(), ..view.clone() }.has_successor());
        assert!(!ClusterView { unconfirmed: named(), ..view }.has_successor());
    }

    #[test]
    fn a_node_is_found_in_any_case_and_by_its_address() {
        let address = "10.0.0.2".parse().ok();
        let twins = [standby("db", "async", 0), standby("DB", "async", 0)];
        let view =
            with([vec![Standby { address, ..standby("pg02", "sync", 0) }], twins.into()].concat());
        let found = ["PG02", "10.0.0.2", "Pg01", "DB", "pg09"].map(|given| view.node(given));
        assert_eq!(found, ["pg02", "pg02", "pg01", "DB", "pg09"]);
    }
}
