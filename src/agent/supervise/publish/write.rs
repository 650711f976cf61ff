//! Reads what is published in etcd, and replaces it if it is out of date.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use pgcm_postgres::observer::LocalPostgres;
use pgcm_system::{clock, error::chain, span::millis};
use slog::warn;
use tokio::time::Instant;

use crate::{
    agent::supervise::{
        decision::{is_gone, may_replace},
        publish::{
            Publisher,
            change_log::ChangeLog,
            late,
            observation::{Outcome, Stored},
        },
    },
    model::{
        AgentKind, CLUSTER, Change, ClusterView, HISTORY, LOCK, MASTER, Observation, Registration,
        change,
        cluster::{REFRESH, leaving_key},
        registration,
    },
    store::{
        Snapshot, StoreError, Swap,
        history::{Record, announce, trim},
        readers::Readers,
    },
};

/// The view is written again after this long if the lag of a standby has changed considerably.
const REFRESH_LAG: Duration = Duration::from_secs(10);
/// The most supervise registrations that a poll reads. etcd refuses more than 128 keys in one transaction.
const MOST_NODES: usize = 100;
/// The most nodes for which a poll reads from etcd whether their Postgres is about to stop.
const MOST_LEAVING: usize = 25;

/// What one poll has read from etcd: the primary, the failover lock, and the keys of the nodes.
pub(super) struct Keys {
    snapshot: Snapshot,
    pub(super) stored: Stored,
    /// Where clients reach the Postgres of each node, as far as their supervises have registered it.
    pub(super) registered: BTreeMap<String, IpAddr>,
}

impl Keys {
    /// Whether Postgres on `node` is about to stop.
    pub(super) fn is_leaving(&self, node: &str) -> bool {
        self.snapshot.get(&leaving_key(node)).is_some()
    }
}

impl<P: LocalPostgres> Publisher<P> {
    /// Reads all keys that a poll needs from etcd, at one revision.
    pub(super) async fn read(&self) -> Result<Keys, StoreError> {
        let nodes = self.nodes();
        let agents: Vec<String> =
            nodes.iter().map(|it| registration::key(it, AgentKind::Supervise)).collect();
        let leaving: Vec<String> = nodes.iter().map(|it| leaving_key(it)).collect();
        let mut wanted = vec![MASTER, CLUSTER, LOCK];
        wanted.extend(agents.iter().chain(leaving.iter().take(MOST_LEAVING)).map(String::as_str));
        let snapshot = self.gate.poll(&self.store, &wanted).await?;
        let view = snapshot.get(CLUSTER).and_then(|entry| serde_json::from_str(&entry.value).ok());
        let lock = snapshot.get(LOCK);
        let holder = lock.and_then(|entry| serde_json::from_str(&entry.value).ok());
        let registered = agents.iter().filter_map(|key| {
            let agent: Registration = serde_json::from_str(&snapshot.get(key)?.value).ok()?;
            Some((agent.host, agent.postgres?))
        });
        let registered = registered.collect();
        let stored = Stored { view, is_locked: lock.is_some(), holder };
        Ok(Keys { stored, registered, snapshot })
    }

    /// The names of all nodes. A new node is among them from the second poll on.
    fn nodes(&self) -> Vec<String> {
        let latest = self.latest.borrow();
        let members = latest.observed.iter().flat_map(|seen| &seen.members).take(MOST_NODES);
        members.map(|member| member.name.clone()).collect()
    }

    /// Writes `ours`, unless the stored view is the same and recent, or must not be replaced.
    pub(super) async fn publish(
        &mut self,
        ours: ClusterView,
        seen: &Observation,
        keys: &Keys,
        stored: &mut Stored,
    ) -> Outcome {
        let (mut same, mut refresh) = (false, REFRESH);
        if let Some(theirs) = &stored.view {
            let node = &theirs.primary.name;
            let is_past = self.predecessor.as_ref() == Some(&theirs.primary)
                || is_gone(seen, node, keys.registered.contains_key(node));
            if let Err(refused) = may_replace(theirs, &ours, is_past) {
                return Outcome::Refused(refused);
            }
            same = theirs.same_facts(&ours);
            if !theirs.lags_like(&ours) {
                refresh = REFRESH_LAG;
            }
        } else if let Some(entry) = keys.snapshot.get(CLUSTER) {
            warn!(self.log, "the view in the store cannot be read, replacing it";
                "event" => "publish.cluster.heal", "value" => shown(&entry.value));
        }
        let address = ours.primary.address.to_string();
        let master = keys.snapshot.get(MASTER);
        let right = master.is_some_and(|entry| entry.value == address);
        if let (false, true, Some(entry)) = (right, same, master) {
            warn!(self.log, "the primary's address in the store was changed, restoring it";
                "event" => "publish.master.heal", "value" => shown(&entry.value));
        }
        let fresh = self.written_at.is_some_and(|at| at.elapsed() < refresh);
        if same && right && fresh {
            return Outcome::Unchanged;
        }
        let ours = ClusterView { observed_at: clock::now_rfc3339(), ..ours };
        let change = self
            .change(stored, &ours)
            .filter(|change| Readers::of(&keys.snapshot).understand(&change.kind).is_ok());
        let planned = match (&change, &stored.view) {
            (Some(_), Some(before)) => self.late_move(before, &ours).await,
            _ => None,
        };
        let change = change.filter(|_| planned.is_none());
        let record = planned.or_else(|| change.as_ref().map(Record::new));
        let outcome = match self.store.publish(&keys.snapshot, &ours, record).await {
            Ok(Swap::Done(_)) => Outcome::Written,
            Ok(Swap::Changed) => Outcome::Outrun,
            Err(error) => Outcome::Failed(chain(&error).to_string()),
        };
        if outcome == Outcome::Written {
            (self.written_at, self.predecessor) = (Some(Instant::now()), None);
            if let Some(rival) = stored.view.as_ref().filter(|it| it.is_rival_of(&ours)) {
                warn!(self.log, "the former primary wrote a timeline with the same number; rebuild it, and each standby that followed it";
                    "event" => "publish.timeline.twice", "node" => &rival.primary.name, "timeline" => ours.primary.timeline);
            }
            stored.view = Some(ours);
            if let Some(change) = change {
                ChangeLog::tell_unplanned(&change, &self.log);
                tokio::join!(
                    announce(&self.store, &change, &self.log),
                    trim(&self.store, &self.log)
                );
            }
        }
        outcome
    }

    /// The unplanned change of primary that `ours` makes, if any.
    fn change(&self, stored: &Stored, ours: &ClusterView) -> Option<Change> {
        let change = change::unplanned(stored.view.as_ref(), ours, stored.holder.as_ref())?;
        let seen =
            self.in_place.as_ref().filter(|(old, _)| Some(old) == change.old_primary.as_ref());
        Some(Change {
            ended_at: Some(ours.observed_at.clone()),
            without_primary_ms: seen.map(|(_, at)| millis(at.elapsed())),
            ..change
        })
    }

    /// The history entry of a failover that had asked for this change, with its new primary.
    async fn late_move(&self, stored: &ClusterView, ours: &ClusterView) -> Option<Record> {
        let newest = self.store.get_last(HISTORY, 1).await.ok()?.pop()?;
        Some(Record::replacing(&newest, late::completed(&newest.value, stored, ours)?))
    }
}

/// The first 100 characters of a value, for a log line.
fn shown(value: &str) -> String {
    value.chars().take(100).collect()
}
