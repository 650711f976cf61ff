//! Health of an agent: one verdict for each component.

use std::fmt;

use pgcm_postgres::{standby::Standby, terminated::Terminated};
use pgcm_system::printable::one_line;
use serde::{Deserialize, Serialize};

use crate::{checks::admission::Admission, model::failed_action::ReportedFailure};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Healthy,
    Degraded,
    Failed,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Failed => "failed",
        })
    }
}

/// What an agent reports about itself, and what it knows from the resource agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Health {
    pub components: Vec<Component>,
    pub failed_actions: Vec<ReportedFailure>,
    /// Sessions that the last promotion of this node ended.
    pub terminated: Vec<Terminated>,
    /// The standbys of this node's Postgres that are not nodes of the cluster.
    pub standbys: Vec<Standby>,
    pub admission: Admission,
}

impl Health {
    /// The problems of the components, in one line.
    pub fn trouble(&self) -> Option<String> {
        trouble(&self.components)
    }
}

/// The problems of `components`, in one line; `None` if all are healthy.
pub fn trouble(components: &[Component]) -> Option<String> {
    let unhealthy = components.iter().filter(|component| component.verdict != Verdict::Healthy);
    let words: Vec<_> =
        unhealthy.map(|component| format!("{}: {}", component.name, component.message)).collect();
    (!words.is_empty()).then(|| words.join("; "))
}

/// Something that an agent depends on: `quorum`, `postgres`, `pgbouncer`, `etcd`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Component {
    pub name: String,
    pub verdict: Verdict,
    /// What was found and, unless healthy, what to do.
    pub message: String,
}

impl Component {
    pub fn new(name: &str, verdict: Verdict, message: impl Into<String>) -> Self {
        let message = one_line(&message.into()).into_owned();
        Self { name: name.to_owned(), verdict, message }
    }
}
