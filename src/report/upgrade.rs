//! `pgcm upgrade status`: what etcd has about a major upgrade.

use serde::Serialize;

use crate::{
    checks::upgrade::{of_rollout, problems},
    model::{
        ClusterView, Finding,
        rollout::Stage,
        upgrade::{Report, Side, State, Upgrade},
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
    /// How far `start`, `finish` or `abort` has come on the nodes. Absent after their end, and with `prepare`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<Stage>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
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
        let Some(rollout) = stored.open_rollout() else {
            return Some(Self::of_upgrade(stored, stored.upgrade.as_ref()?));
        };
        let is_its = |it: &&Upgrade| {
            !it.has_ended()
                || (it.old.system_identifier == rollout.old && rollout.stage != Stage::Admitting)
        };
        let mut status = stored
            .upgrade
            .as_ref()
            .filter(is_its)
            .map_or_else(|| Self::before_copy(stored), |it| Self::of_upgrade(stored, it));
        status.problems.extend(of_rollout(rollout, stored.command().is_some()));
        Some(Self { stage: Some(rollout.stage), ..status })
    }

    /// While `start` gets the old cluster ready.
    fn before_copy(stored: &Stored) -> Self {
        Self {
            state: State::Preparing.to_string(),
            started_at: stored.command().map(|it| it.started_at).unwrap_or_default(),
            active: Side::Old,
            databases: Vec::new(),
            old: SideStatus { cluster: stored.active.clone(), ..SideStatus::default() },
            new: SideStatus::default(),
            verified_at: None,
            problems: Vec::new(),
            stage: None,
        }
    }

    fn of_upgrade(stored: &Stored, upgrade: &Upgrade) -> Self {
        let [old, new] = [Side::Old, Side::New].map(|side| SideStatus::of(stored, upgrade, side));
        let timelines =
            [&old, &new].map(|it| it.cluster.as_ref().map_or(0, |view| view.primary.timeline));
        let state = match upgrade {
            _ if upgrade.has_ended() => upgrade.state.to_string(),
            Upgrade { broken: Some(_), .. } => "broken".to_owned(),
            _ if stored.intent.is_some() => "switching".to_owned(),
            _ => upgrade.state.to_string(),
        };
        Self {
            stage: None,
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
        }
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
