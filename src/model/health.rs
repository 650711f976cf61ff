//! Health of an agent: one verdict for each component.

use pgcm_postgres::{observer::pending::Pending, standby::Standby, terminated::Terminated};
use pgcm_system::printable::one_line;
use serde::{Deserialize, Serialize};

use crate::model::{Admission, Check, Finding, ReportedFailure, Route, finding::joined};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Healthy,
    Degraded,
    Failed,
}

/// The component that a proxy reports while it holds clients because the primary is gone.
pub const OUTAGE: &str = "outage";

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
    /// `None` without a Postgres that answers.
    pub pending: Option<Pending>,
    /// The cluster manager knows of a change that needs a restart.
    pub needs_restart: bool,
    /// Safeguards that are off.
    pub suggestions: Vec<Finding>,
    /// `None` unless this node's Postgres is a primary.
    pub writes: Option<WrittenTimeline>,
    /// Whether it is known to be a standby.
    pub in_recovery: bool,
    /// Whether all clients of this machine's PgBouncers are at standbys.
    pub only_readers: bool,
    pub routes: Vec<Route>,
}

/// The WAL that a primary writes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WrittenTimeline {
    pub system_identifier: String,
    pub timeline: u32,
}

impl Health {
    /// The problems of the components, in one line.
    pub fn trouble(&self) -> Option<String> {
        joined(self.components.iter().filter_map(Component::finding))
    }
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

    /// Degraded if there is `trouble`. Otherwise it is healthy, and its message is `well`.
    pub fn of(name: &str, trouble: Option<String>, well: &str) -> Self {
        let verdict = if trouble.is_some() { Verdict::Degraded } else { Verdict::Healthy };
        Self::new(name, verdict, trouble.as_deref().unwrap_or(well))
    }

    /// What is wrong with it; `None` if it is healthy.
    pub fn finding(&self) -> Option<Finding> {
        let Self { name, verdict, message } = self;
        let finding = Check::of_component(name).refuse_if(
            *verdict == Verdict::Failed,
            format!("{name}: {message}"),
            "",
        );
        (*verdict != Verdict::Healthy).then_some(finding)
    }
}
