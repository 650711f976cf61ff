//! A major upgrade: the values below `/upgrade/`. They stay after its end, so that the other cluster remains passive.

use std::{collections::BTreeSet, fmt};

use pgcm_postgres::upgrade::{
    slots,
    spare::{self, Spare},
};
use serde::{Deserialize, Serialize};

use crate::model::{Check, ClusterView, Format, Primary, Quality, Since};

/// Prefix of the keys that both clusters share.
pub const SHARED: &str = "/upgrade/";
pub const STATE: &str = "/upgrade/state";
/// It has a lease, so the fence of a switch that died ends by itself.
pub const INTENT: &str = "/upgrade/intent";
/// Held by `start`, `prepare`, `finish` and `abort`. A copy takes hours, and must not prevent failovers.
pub const UPGRADE_LOCK: &str = "/upgrade/lock";
/// The supervises of the passive cluster keep all their other keys below this prefix.
pub const PASSIVE: &str = "/passive";
/// The view of that cluster.
pub const PASSIVE_CLUSTER: &str = "/passive/cluster";
/// What proxies call that cluster's primary, as the target of their checks.
pub const PASSIVE_TARGET: &str = "the-passive-cluster";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    Old,
    New,
}

impl Side {
    pub fn other(self) -> Self {
        if self == Self::Old { Self::New } else { Self::Old }
    }

    /// The key of its [`Report`].
    pub const fn key(self) -> &'static str {
        if matches!(self, Self::Old) { "/upgrade/old" } else { "/upgrade/new" }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Preparing,
    Replicating,
    Finished,
    Aborted,
}

impl Since for State {
    /// An upgrade that has begun ends with older agents too.
    fn since(&self) -> Format {
        match self {
            Self::Preparing => Format::FOUR,
            Self::Replicating | Self::Finished | Self::Aborted => Format::THREE,
        }
    }
}

/// The value of [`STATE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// RFC 3339 in UTC. It also tells two upgrades apart.
    pub started_at: String,
    pub state: State,
    /// The cluster that clients use.
    pub active: Side,
    pub old: Cluster,
    /// `None` until the copy is converted.
    pub new: Option<Cluster>,
    /// The machine and the data directory of the copy.
    pub directory: String,
    /// Those that are replicated and fenced.
    pub databases: Vec<Database>,
    /// A part of the slots' names that no other upgrade has. The copy of an aborted one may still ask for its slots, and
    /// would take changes away from this one.
    #[serde(default)]
    pub slot_tag: String,
    /// From this position in the WAL of the active cluster on, the passive one applies changes. Once it is set, no slot of
    /// the active cluster may be made again.
    pub start: Option<String>,
    /// How often clients have changed sides.
    pub switches: u32,
    /// The attempt that is about to hold clients. It counts only while it has the failover lock.
    pub announced: Option<String>,
    pub verified: Option<Verified>,
    /// Why the passive cluster may lack rows. It is never cleared.
    pub broken: Option<String>,
    /// The operator has overridden `upgrade-functions` in `prepare`.
    #[serde(default)]
    pub trusts_functions: bool,
    /// The checks that the operator has overridden at the beginning or in a switch. `None` if an earlier pgcm has begun the upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden: Option<BTreeSet<String>>,
    /// It began with format 4, so agents also undo what earlier ones do not know: the read-only default of the passive
    /// cluster, and replica identities. Without this, an upgrade ends by the rules that it began with.
    #[serde(default)]
    pub has_safeguards: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The major version of Postgres.
    pub version: u32,
    pub system_identifier: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    pub name: String,
    /// Its `CONNECTION LIMIT` while it is not fenced.
    pub connection_limit: i32,
}

/// The last comparison, which found equal rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    pub at: String,
    /// Those of the old and the new cluster. A failover can lose changes without an error, so another one voids this.
    pub timelines: [u32; 2],
    /// A hash of all objects. So does a change of them.
    pub schema: String,
}

impl Verified {
    /// The hash of the schema begins with this. Format 3 has hashed other things, so its hash cannot be compared.
    pub const MARK: &str = "forms:";
}

/// The value of [`INTENT`]. While it exists, the active cluster is fenced too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub attempt: String,
    /// The node and the timeline of the primary whose supervise has confirmed the fence.
    pub fenced: Option<(String, u32)>,
}

/// What the supervise on the primary of one cluster has done and seen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub node: String,
    pub timeline: u32,
    /// [`Upgrade::switches`] when it looked.
    pub switches: u32,
    /// The announced attempt for which it does nothing that takes long.
    pub ready_for: Option<String>,
    /// Only of the passive cluster: the attempt whose [`Intent`] it has seen. So somebody is there to open it.
    pub awaits: Option<String>,
    /// The last timeline of which it is known that the other cluster has no commit that it lacks.
    pub whole_timeline: u32,
    /// The cluster manager leaves the slots alone.
    pub keeps_slots: bool,
    /// It applies changes of the other cluster, or may.
    pub is_subscribed: bool,
    /// Nothing of the upgrade is left there, except the fence of a passive cluster.
    pub is_clean: bool,
    /// Only of the active cluster: the other one must not subscribe, because it could count as a synchronous standby.
    pub suspends_replication: bool,
    /// Only of the passive cluster: the first few databases in which replication fails.
    pub stuck: Vec<Stuck>,
    pub problem: Option<String>,
    pub measured: Measured,
}

/// A database in which replication fails again and again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stuck {
    pub database: String,
    /// Both are `None` if the log of Postgres does not say, or cannot be read.
    pub table: Option<String>,
    pub error: Option<String>,
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = self.table.as_ref().map(|it| format!(" at the table {it}")).unwrap_or_default();
        let error = self.error.as_deref().unwrap_or("the log of Postgres there says why");
        write!(f, "replication is stuck in database {}{table}: {error}", self.database)
    }
}

/// The part of a [`Report`] that changes all the time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Measured {
    /// RFC 3339 in UTC.
    pub at: String,
    /// WAL that the slots keep.
    pub retained_bytes: u64,
    /// Only of the active cluster: WAL that the passive one has not confirmed.
    pub lag_bytes: u64,
    /// How that has changed in up to a minute.
    pub lag_bytes_per_second: i64,
    /// The next transaction ID. The passive cluster keeps up with that of the active one.
    pub next_transaction: u64,
    /// The position in this cluster's WAL before which the other one needs no commit.
    pub confirmed: u64,
    /// Only of the passive cluster: the position in the other one's WAL of the last commit that it has.
    pub applied: u64,
    /// When that was last seen to stand still, while no change was being applied.
    pub idle_at: String,
}

impl Measured {
    /// A smaller lag comes and goes.
    pub const LITTLE_BYTES: u64 = 16 << 20;

    pub fn falls_behind(&self) -> bool {
        self.lag_bytes > Self::LITTLE_BYTES && self.lag_bytes_per_second > 0
    }

    /// In how many seconds the lag will be gone, if it shrinks.
    pub fn seconds_left(&self) -> Option<u64> {
        self.lag_bytes.checked_div(self.lag_bytes_per_second.min(0).unsigned_abs())
    }
}

impl Intent {
    pub fn is_fenced_by(&self, primary: &Primary) -> bool {
        self.fenced == Some((primary.name.clone(), primary.timeline))
    }
}

impl Upgrade {
    /// Whether a switch only warns of an object that `check` refuses at the beginning of an upgrade.
    pub fn accepts(&self, check: &Check) -> bool {
        match check {
            // These are other sessions than those that the operator has seen.
            Check::UpgradeSuperusers => false,
            Check::UpgradeFunctions => self.trusts_functions,
            // Only the end of the upgrade allows new partitions, and the fence looks for prepared transactions itself.
            Check::UpgradePartitions | Check::UpgradeTransactions => true,
            _ => {
                check.is(Quality::UpgradeOverridable)
                    && self.overridden.as_ref().is_none_or(|it| it.contains(check.name()))
            }
        }
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.state, State::Finished | State::Aborted)
    }

    pub fn cluster(&self, side: Side) -> Option<&Cluster> {
        if side == Side::Old { Some(&self.old) } else { self.new.as_ref() }
    }

    pub fn side_of(&self, system_identifier: &str) -> Option<Side> {
        let is_it = |side: &Side| {
            self.cluster(*side).is_some_and(|it| it.system_identifier == system_identifier)
        };
        [Side::Old, Side::New].into_iter().find(is_it)
    }

    /// Whether this is the one of its two clusters that clients do not use.
    pub fn has_passive(&self, system_identifier: &str) -> bool {
        self.side_of(system_identifier) == Some(self.active.other())
    }

    pub fn names(&self) -> Vec<&str> {
        self.databases.iter().map(|it| &*it.name).collect()
    }

    /// Each database with the name of its slot.
    pub fn slots(&self) -> impl Iterator<Item = (&str, String)> {
        self.databases
            .iter()
            .zip(1..)
            .map(|(it, number)| (&*it.name, format!("{}{}{number}", slots::PREFIX, self.slot_tag)))
    }

    /// The slot by which the cluster on this `side` survives a failover, if its version allows that.
    pub fn spare(&self, side: Side) -> Option<Spare> {
        let is_possible = self.has_safeguards && self.cluster(side)?.version >= spare::SINCE;
        is_possible.then(|| Spare::of(&self.slot_tag))
    }

    /// Whether the Postgres at `place` is no part of the cluster that clients use, whose view is `active`.
    /// `system_identifier` is unknown until that Postgres has answered.
    pub fn is_passive(
        &self,
        system_identifier: Option<&str>,
        place: (&str, u16),
        active: Option<&ClusterView>,
    ) -> bool {
        match system_identifier.map(|it| self.side_of(it)) {
            Some(Some(side)) => side != self.active,
            // Afterwards the operator may create the cluster again.
            Some(None) => !self.has_ended(),
            None => active.is_some_and(|view| !lists(view, place)),
        }
    }
}

/// Whether the Postgres at this node and port is a part of that cluster.
pub fn lists(view: &ClusterView, (node, port): (&str, u16)) -> bool {
    view.nodes().chain(&view.offline).any(|it| it == node)
        && view.ports.get(node).is_none_or(|it| *it == port)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Clients use the old cluster, whose system identifier is `1`. That of the new one is `2`.
    pub(crate) fn replicating() -> Upgrade {
        Upgrade {
            started_at: "2026-01-01T00:00:00Z".into(),
            state: State::Replicating,
            active: Side::Old,
            old: Cluster { version: 15, system_identifier: "1".into() },
            new: Some(Cluster { version: 17, system_identifier: "2".into() }),
            directory: "pg01:/data".into(),
            databases: vec![Database { name: "app".into(), connection_limit: -1 }],
            slot_tag: String::new(),
            start: Some("0/1".into()),
            switches: 0,
            announced: None,
            verified: None,
            broken: None,
            trusts_functions: false,
            overridden: Some(BTreeSet::new()),
            has_safeguards: true,
        }
    }

    #[test]
    fn a_switch_accepts_only_the_losses_that_the_operator_has_accepted() {
        let named = Some(BTreeSet::from([Check::UpgradeUnlogged.name().to_owned()]));
        let (new, old) = (
            Upgrade { overridden: named, ..replicating() },
            Upgrade { overridden: None, ..replicating() },
        );
        for (check, accepted) in [
            (Check::UpgradeUnlogged, [true, true]),
            (Check::UpgradeReadOnly, [false, true]),
            (Check::UpgradePartitions, [true, true]),
            (Check::UpgradeSuperusers, [false, false]),
            (Check::UpgradeUnsupported, [false, false]),
        ] {
            assert_eq!([new.accepts(&check), old.accepts(&check)], accepted, "{}", check.name());
        }
    }

    #[test]
    fn only_the_cluster_that_clients_use_is_active() {
        let passive = |upgrade: &Upgrade| {
            ["1", "2", "3"].map(|it| upgrade.is_passive(Some(it), ("pg01", 5432), None))
        };
        assert_eq!(passive(&replicating()), [false, true, true]);
        let switched = Upgrade { active: Side::New, ..replicating() };
        assert_eq!(passive(&switched), [true, false, true]);
        assert_eq!(passive(&Upgrade { state: State::Finished, ..switched }), [true, false, false]);
    }

    #[test]
    fn a_postgres_that_has_not_answered_is_known_by_its_node_and_port() {
        let primary = Primary { name: "pg01".into(), address: [10, 0, 0, 1].into(), timeline: 1 };
        let ports = [("pg01".to_owned(), 5432)].into();
        let view = ClusterView { ports, ..ClusterView::new(primary, Vec::new()) };
        let places = [("pg01", 5432), ("pg01", 5433), ("pg11", 5432)];
        assert_eq!(
            places.map(|it| replicating().is_passive(None, it, Some(&view))),
            [false, true, true]
        );
    }

    #[test]
    fn only_a_large_lag_that_grows_falls_behind() {
        let of = |mib: u64, lag_bytes_per_second| {
            let it = Measured { lag_bytes: mib << 20, lag_bytes_per_second, ..Measured::default() };
            (it.falls_behind(), it.seconds_left())
        };
        assert_eq!(
            [of(1, 9), of(64, 9), of(64, -1 << 20)],
            [(false, None), (true, None), (false, Some(64))]
        );
    }
}
