//! Reads and changes the keys of a major upgrade. One transaction makes the two clusters change places.

use crate::{
    model::{
        Attempt, CLUSTER, ClusterView, LOCK, MASTER,
        format::encode,
        rollout::{ROLLOUT, Rollout},
        upgrade::{
            INTENT, Intent, PASSIVE, PASSIVE_CLUSTER, Report, STATE, Side, UPGRADE_LOCK, Upgrade,
        },
    },
    store::{Put, Snapshot, Store, StoreError, Swap, backend::Write, cluster::published},
};

pub const KEYS: [&str; 10] = [
    STATE,
    INTENT,
    Side::Old.key(),
    Side::New.key(),
    MASTER,
    CLUSTER,
    PASSIVE_CLUSTER,
    LOCK,
    ROLLOUT,
    UPGRADE_LOCK,
];
pub const PASSIVE_AGENTS: &str = "/passive/agents/";

impl Snapshot {
    pub fn passive_hosts(&self) -> Vec<String> {
        let hosts = self
            .entries
            .iter()
            .filter_map(|it| it.key.strip_prefix(PASSIVE_AGENTS)?.strip_suffix("/supervise"));
        hosts.map(str::to_owned).collect()
    }
}

/// All keys of an upgrade at one revision.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// `None` also if it cannot be read.
    pub upgrade: Option<Upgrade>,
    pub intent: Option<Intent>,
    /// That of the last upgrade, unless `pgcm upgrade prepare` began it.
    pub rollout: Option<Rollout>,
    /// The views of the cluster that clients use, and of the other one.
    pub active: Option<ClusterView>,
    pub passive: Option<ClusterView>,
    /// The holder of the failover lock.
    pub lock: Option<Attempt>,
    pub snapshot: Snapshot,
}

impl Stored {
    /// `snapshot` must have been read with all of [`KEYS`].
    pub fn of(snapshot: Snapshot) -> Self {
        let upgrade: Option<Upgrade> = snapshot.parsed(STATE);
        // That of an earlier upgrade may be left.
        let is_other = |view: &ClusterView| {
            upgrade.as_ref().is_some_and(|it| it.has_passive(&view.system_identifier))
        };
        Self {
            intent: snapshot.parsed(INTENT),
            rollout: snapshot.parsed(ROLLOUT),
            active: snapshot.parsed(CLUSTER),
            passive: snapshot.parsed(PASSIVE_CLUSTER).filter(is_other),
            lock: snapshot.parsed(LOCK),
            upgrade,
            snapshot,
        }
    }

    pub fn report(&self, side: Side) -> Option<Report> {
        self.snapshot.parsed(side.key())
    }

    /// The rollout, unless it has ended.
    pub fn open_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|it| !it.has_ended())
    }

    /// Whether an upgrade has begun, and has not ended. The keys of one that has ended stay.
    pub fn is_open(&self) -> bool {
        self.open_rollout().is_some() || self.upgrade.as_ref().is_some_and(|it| !it.has_ended())
    }

    /// Whether an upgrade has left the cluster on other machines or ports. One with `prepare` does.
    pub fn has_moved(&self) -> bool {
        let has_switched = || self.upgrade.as_ref().is_some_and(|it| it.active == Side::New);
        self.rollout.as_ref().map_or_else(has_switched, |it| it.has_moved)
    }

    /// The command that works on the upgrade now.
    pub fn command(&self) -> Option<Attempt> {
        self.snapshot.parsed(UPGRADE_LOCK)
    }

    /// The attempt that is about to hold clients, or holds them.
    pub fn announced(&self) -> Option<&String> {
        let announced = self.upgrade.as_ref()?.announced.as_ref()?;
        self.lock.as_ref().filter(|it| it.id == *announced).map(|_| announced)
    }
}

impl Store {
    /// Call this and the methods below only on [`Store::shared`], or where nothing is passive.
    pub async fn upgrade(&self) -> Result<Stored, StoreError> {
        self.get_all(&KEYS).await.map(Stored::of)
    }

    /// The machines that have a supervise of the passive cluster. Clients do not depend on it.
    pub async fn passive_hosts(&self) -> Result<Vec<String>, StoreError> {
        Ok(self.get_prefix(PASSIVE_AGENTS).await?.passive_hosts())
    }

    /// Replaces the state, unless it has changed since `stored`. With `anew`, both clusters must report again.
    pub async fn put_upgrade(
        &self,
        stored: &Stored,
        upgrade: &Upgrade,
        anew: bool,
    ) -> Result<Swap, StoreError> {
        let mut changes = vec![Write::Put(Put::new(STATE, encode(upgrade)))];
        let reports = [Side::Old, Side::New].map(|side| Write::Delete(side.key().to_owned()));
        changes.extend(reports.into_iter().filter(|_| anew));
        self.transact(&[stored.snapshot.unchanged(STATE)], changes).await
    }

    /// Replaces the rollout, unless it has changed since `stored`.
    pub async fn put_rollout(
        &self,
        stored: &Stored,
        rollout: &Rollout,
    ) -> Result<Swap, StoreError> {
        self.put_if(&[stored.snapshot.unchanged(ROLLOUT)], &[Put::new(ROLLOUT, encode(rollout))])
            .await
    }

    /// Writes the `report` of one `side`, unless the state has changed since `stored`.
    pub async fn put_report(
        &self,
        stored: &Stored,
        side: Side,
        report: &Report,
    ) -> Result<Swap, StoreError> {
        self.put_if(&[stored.snapshot.unchanged(STATE)], &[Put::new(side.key(), encode(report))])
            .await
    }

    /// Deletes the view of the passive cluster of an earlier upgrade. No other cluster could replace it.
    pub async fn delete_outdated_view(&self, stored: &Stored) -> Result<(), StoreError> {
        if stored.passive.is_none() && stored.snapshot.get(PASSIVE_CLUSTER).is_some() {
            let (key, expect) = stored.snapshot.unchanged(PASSIVE_CLUSTER);
            self.delete_if(key, expect).await?;
        }
        Ok(())
    }

    /// Replaces the intent that was `stored`, and keeps its lease.
    pub async fn put_intent(&self, stored: &Stored, intent: &Intent) -> Result<Swap, StoreError> {
        let Some(entry) = stored.snapshot.get(INTENT) else { return Ok(Swap::Changed) };
        let leased = Put { lease: entry.lease, ..Put::new(INTENT, encode(intent)) };
        self.put_if(&[stored.snapshot.unchanged(INTENT)], &[leased]).await
    }

    /// The point of no return: publishes the passive cluster as the active one, and ends the intent. Does nothing if the
    /// intent, the state or a view has changed since `stored`.
    pub async fn change_sides(
        &self,
        stored: &Stored,
        upgrade: &Upgrade,
    ) -> Result<Swap, StoreError> {
        let (Some(active), Some(passive)) = (&stored.active, &stored.passive) else {
            return Ok(Swap::Changed);
        };
        let mut changes =
            vec![Write::Put(Put::new(STATE, encode(upgrade))), Write::Delete(INTENT.to_owned())];
        for (prefix, view) in [("", passive), (PASSIVE, active)] {
            // Standbys are fenced until they have replayed the opening.
            let view = ClusterView { readers: Vec::new(), ..view.clone() };
            changes.extend(published(prefix, &view).map(Write::Put));
        }
        let expect =
            [STATE, INTENT, CLUSTER, PASSIVE_CLUSTER].map(|key| stored.snapshot.unchanged(key));
        self.transact(&expect, changes).await
    }
}
