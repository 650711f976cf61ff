//! The part of supervise in a major upgrade. Without one, it only watches one key.
//!
//! The cluster that clients use has the namespace in etcd. So proxies and commands need not know that there are two.

mod failing;
mod keeper;
mod lag;

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use pgcm_postgres::{
    observer::{LocalPostgres, Postgres},
    upgrade::fence,
};
use prometheus::IntGauge;
use slog::{Logger, info};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use crate::{
    agent::supervise::{publish::Latest, upgrade::keeper::Keeper},
    manager::ClusterManager,
    metrics::Metrics,
    model::upgrade::{STATE, Side},
    store::{Revision, Store},
};

/// How often etcd is read during an upgrade if no event wakes a loop.
const POLL: Duration = Duration::from_millis(500);
/// How often etcd is read while no upgrade runs, if no event wakes the loop.
const IDLE: Duration = Duration::from_secs(10);

/// The task that does this node's part of a major upgrade, with what its two loops share.
pub struct Upgrades {
    pub node: String,
    /// The port of this node's Postgres.
    pub port: u16,
    /// The store that all of supervise uses. This module points it at the passive or the active cluster's keys.
    pub store: Arc<Store>,
    pub postgres: Arc<Postgres>,
    pub manager: Arc<dyn ClusterManager>,
    pub latest: watch::Receiver<Arc<Latest>>,
    pub gauges: Gauges,
    /// Whether etcd has said if this node is in the active or in the passive cluster.
    pub has_heard: AtomicBool,
    /// Whether this node belongs to the old cluster of `pgcm upgrade start`. Load balancers know only its port, so it answers
    /// them also while it is passive.
    pub fronts_both: Arc<AtomicBool>,
    pub log: Logger,
}

/// The metrics of a major upgrade.
pub struct Gauges {
    running: IntGauge,
    broken: IntGauge,
    stuck: IntGauge,
    passive: IntGauge,
    fenced: IntGauge,
    lag: IntGauge,
    retained: IntGauge,
}

impl Gauges {
    pub fn new(metrics: &Metrics) -> Self {
        let gauge = |name: &str, help: &str| metrics.gauge(name, help);
        Self {
            running: gauge(
                "pgcm_upgrade_running",
                "1 during a major upgrade, while DDL is refused.",
            ),
            broken: gauge("pgcm_upgrade_broken", "1 if its passive cluster may lack rows."),
            stuck: gauge(
                "pgcm_upgrade_stuck",
                "Databases of this passive primary in which replication keeps failing.",
            ),
            passive: gauge("pgcm_upgrade_passive", "1 if clients use the other cluster."),
            fenced: gauge(
                "pgcm_upgrade_fenced",
                "1 while a switch keeps clients from this primary.",
            ),
            lag: gauge(
                "pgcm_upgrade_lag_bytes",
                "WAL of this primary that the passive cluster lacks.",
            ),
            retained: gauge(
                "pgcm_upgrade_retained_bytes",
                "WAL that this primary keeps for the upgrade.",
            ),
        }
    }
}

/// This node's side (old or new cluster) in an upgrade, and the revision of its state. `None` if it has no part.
type Part = Option<(Side, Revision)>;

impl Upgrades {
    /// Finds out whether this node uses the active or the passive cluster's keys in etcd. Call it before any write
    /// there. It gives up soon, because a late answer only costs a warning.
    pub async fn begin(&self) {
        let begin = async {
            if self.store.get(STATE).await.ok()?.is_some() {
                let identifier = self.postgres.facts().await.ok().map(|it| it.system_identifier);
                self.look(&self.store.shared(), identifier.as_deref()).await?;
            }
            Some(())
        };
        if matches!(timeout(POLL, begin).await, Ok(Some(()))) {
            self.has_heard.store(true, Relaxed);
        } else {
            self.go_by_fence().await;
        }
    }

    /// Until etcd answers, takes a Postgres that locks clients out for the passive cluster, so that `/primary` invites
    /// nobody to it. Returns whether Postgres has answered.
    async fn go_by_fence(&self) -> bool {
        let ask = async { fence::is_whole(&self.postgres.for_upgrade(None).await?).await };
        let Ok(Ok(is_fenced)) = timeout(POLL, ask).await else { return false };
        if !self.has_heard.load(Relaxed) {
            self.take_role(is_fenced);
        }
        true
    }

    /// Repeats [`Self::go_by_fence`] until Postgres or etcd answers, because Postgres may start after supervise.
    async fn await_fence(&self) -> Infallible {
        while !self.has_heard.load(Relaxed) && !self.go_by_fence().await {
            sleep(POLL).await;
        }
        std::future::pending().await
    }

    /// Makes this supervise use the keys of the passive cluster, or of the active one.
    fn take_role(&self, is_passive: bool) {
        if self.store.set_passive(is_passive) {
            info!(self.log, "this node has another role in a major upgrade"; "event" => "upgrade.side.change",
                "role" => if is_passive { "passive" } else { "active" });
        }
        self.gauges.passive.set(is_passive.into());
    }

    /// Does this node's part of upgrades, for ever. With two loops, a slow Postgres cannot delay a change of sides.
    pub async fn run(self) {
        let (shared, wake, (part, parts)) =
            (self.store.shared(), Notify::new(), watch::channel(None));
        tokio::select! {
            never = shared.wake_on_change(STATE, &wake, &self.log) => match never {},
            never = Box::pin(self.follow(&shared, &wake, part)) => match never {},
            never = Box::pin(self.await_fence()) => match never {},
            never = Box::pin(Keeper::new(&self, &shared).run(parts)) => match never {},
        }
    }

    /// Keeps `part` and this node's role up to date with the state of the upgrade.
    async fn follow(&self, shared: &Store, wake: &Notify, part: watch::Sender<Part>) -> Infallible {
        let mut identifier = None;
        loop {
            let known =
                self.latest.borrow().local.as_ref().ok().map(|it| it.system_identifier.clone());
            identifier = known.or(identifier);
            if let Some(now) = self.look(shared, identifier.as_deref()).await {
                part.send_if_modified(|known| std::mem::replace(known, now) != now);
            }
            let is_in_doubt =
                (identifier.is_none() || !self.has_heard.load(Relaxed)) && self.store.is_passive();
            let is_open = self.gauges.running.get() > 0 || is_in_doubt;
            let mut latest = self.latest.clone();
            tokio::select! {
                () = wake.notified() => {}
                _ = latest.wait_for(|it| it.local.is_ok()), if identifier.is_none() => {}
                () = sleep(if is_open { POLL } else { IDLE }) => {}
            }
        }
    }

    /// Reads the state of the upgrade, and takes the role that it gives this node. `None` if etcd does not say.
    async fn look(&self, shared: &Store, identifier: Option<&str>) -> Option<Part> {
        let stored = shared.upgrade().await.ok()?;
        let revision = stored.snapshot.get(STATE).map(|it| it.mod_revision);
        if stored.upgrade.is_none() && revision.is_some() {
            return None;
        }
        let (upgrade, place) = (stored.upgrade.as_ref(), (&*self.node, self.port));
        let is_passive =
            upgrade.is_some_and(|it| it.is_passive(identifier, place, stored.active.as_ref()));
        self.has_heard.store(true, Relaxed);
        let old = stored.open_rollout().map(|it| &*it.old);
        self.fronts_both.store(old.is_some() && old == identifier, Relaxed);
        self.take_role(is_passive);
        let running = upgrade.filter(|it| !it.has_ended());
        self.gauges.running.set(running.is_some().into());
        self.gauges.broken.set(running.is_some_and(|it| it.broken.is_some()).into());
        Some(upgrade.zip(identifier).and_then(|(it, own)| it.side_of(own)).zip(revision))
    }
}
