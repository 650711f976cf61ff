//! `pgcm upgrade status`: what etcd has about a major upgrade.

use serde::Serialize;

use crate::{
    checks::upgrade::problems,
    model::{
        ClusterView, Finding,
        upgrade::{Report, Side, Upgrade},
    },
    store::upgrade::Stored,
};

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct UpgradeStatus {
    /// `preparing`, `replicating`, `switching`, `broken`, `finished` or `aborted`.
    pub state: String,
    pub started_at: String,
    /// The cluster that clients use.
    pub active: Side,
    pub databases: Vec<String>,
    pub old: SideStatus,
    pub new: SideStatus,
    /// When both clusters had the same rows, unless one had a failover since.
    pub verified_at: Option<String>,
    pub problems: Vec<Finding>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct SideStatus {
    /// `None` until the copy is converted.
    pub version: Option<u32>,
    pub is_fenced: bool,
    /// Whether it refuses DDL, and has slots.
    pub is_guarded: bool,
    pub cluster: Option<ClusterView>,
    pub report: Option<Report>,
}

impl UpgradeStatus {
    /// `None` if no upgrade has ever begun.
    pub fn of(stored: &Stored) -> Option<Self> {
        let upgrade = stored.upgrade.as_ref()?;
        let [old, new] = [Side::Old, Side::New].map(|side| SideStatus::of(stored, upgrade, side));
        let timelines =
            [&old, &new].map(|it| it.cluster.as_ref().map_or(0, |view| view.primary.timeline));
        let state = match upgrade {
            _ if upgrade.has_ended() => upgrade.state.to_string(),
            Upgrade { broken: Some(_), .. } => "broken".to_owned(),
            _ if stored.intent.is_some() => "switching".to_owned(),
            _ => upgrade.state.to_string(),
        };
        Some(Self {
            state,
            started_at: upgrade.started_at.clone(),
            active: upgrade.active,
            databases: upgrade.names().into_iter().map(str::to_owned).collect(),
            verified_at: upgrade
                .verified
                .as_ref()
                .filter(|it| it.timelines == timelines)
                .map(|it| it.at.clone()),
            problems: problems(upgrade, [old.report.as_ref(), new.report.as_ref()]),
            old,
            new,
        })
    }

    pub fn side(&self, side: Side) -> &SideStatus {
        if side == Side::Old { &self.old } else { &self.new }
    }
}

impl SideStatus {
    fn of(stored: &Stored, upgrade: &Upgrade, side: Side) -> Self {
        let (is_active, report) = (side == upgrade.active, stored.report(side));
        let cluster = if is_active { stored.active.clone() } else { stored.passive.clone() };
        Self {
            version: upgrade.cluster(side).map(|it| it.version),
            is_fenced: !is_active || stored.intent.is_some(),
            is_guarded: cluster.is_some() && !report.as_ref().is_some_and(|it| it.is_clean),
            cluster,
            report,
        }
    }
}
