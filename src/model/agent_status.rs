//! An agent as other machines see it.

use pgcm_postgres::{observer::pending::Pending, standby::Standby};
use serde::{Serialize, Serializer};

use crate::model::{
    Admission, Ahead, Component, Finding, Registration, ReportedFailure, Route, Verdict,
    WrittenTimeline, finding::joined,
};

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct AgentStatus {
    #[serde(flatten)]
    pub registration: Registration,
    /// Empty if the agent did not answer.
    pub components: Vec<Component>,
    /// Why the agent did not answer.
    pub error: Option<String>,
    /// How far its clock is ahead of the local one, if it sent its time.
    #[serde(skip)]
    pub clock: Option<Ahead>,
    /// Whether its machine has a PgBouncer, or may have one.
    #[serde(skip)]
    pub pauses: bool,
    /// Failed actions that it knows of. They are shown once for the whole cluster.
    #[serde(skip)]
    pub failed_actions: Vec<ReportedFailure>,
    /// Standbys that stream from its node, but are not nodes of the cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<Standby>,
    #[serde(skip)]
    pub admission: Admission,
    /// What a restart of its Postgres would change. JSON has the names of the settings.
    #[serde(
        rename = "pending_restart",
        serialize_with = "settings",
        skip_serializing_if = "is_current"
    )]
    pub pending: Option<Pending>,
    #[serde(skip)]
    pub suggestions: Vec<Finding>,
    /// `None` unless its Postgres is a primary.
    #[serde(skip)]
    pub writes: Option<WrittenTimeline>,
    /// Whether its Postgres is known to be a standby.
    #[serde(skip)]
    pub in_recovery: bool,
    /// Where its PgBouncers point.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
}

fn is_current(pending: &Option<Pending>) -> bool {
    pending.as_ref().is_none_or(|it| it.settings.is_empty())
}

fn settings<S: Serializer>(pending: &Option<Pending>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(pending.iter().flat_map(|it| &it.settings))
}

/// The component that says why no node may be promoted after work by hand.
pub const CLAIMS: &str = "claims";

impl AgentStatus {
    /// Why no node may be promoted, if this agent reports that.
    pub(crate) fn undecided(&self) -> Option<&str> {
        self.components.iter().find(|it| it.name == CLAIMS).map(|it| &*it.message)
    }

    /// The worst verdict of all components.
    pub fn verdict(&self) -> Verdict {
        if self.error.is_some() {
            return Verdict::Failed;
        }
        self.components.iter().map(|component| component.verdict).max().unwrap_or(Verdict::Healthy)
    }

    /// Why Postgres on its node cannot serve clients, as a supervise that answers says.
    pub(crate) fn outage(&self) -> Option<String> {
        let is_decisive = |it: &&Component| {
            it.verdict == Verdict::Failed && matches!(&*it.name, "postgres" | "quorum")
        };
        let Component { name, message, .. } = self.components.iter().find(is_decisive)?;
        Some(format!("{name} of {}: {message}", self.registration.host))
    }

    /// Its problems, in one line.
    pub(crate) fn trouble(&self) -> String {
        let findings = self.components.iter().filter_map(Component::finding);
        self.error.clone().or_else(|| joined(findings)).unwrap_or_default()
    }
}
