//! Detects another agent with the same name: a planned failover would pause only one of the two.

use std::time::Duration;

use tokio::sync::watch;

use crate::{
    agent::register::Duplicate,
    model::{Check, Component, Finding, Registration, Verdict},
};

/// What this agent has seen of another one that registers under its name.
pub struct DuplicateName {
    pub own: watch::Receiver<Registration>,
    pub duplicate: watch::Receiver<Duplicate>,
    /// The other agent counts as gone if it was not seen for this long.
    pub ttl: Duration,
}

impl DuplicateName {
    /// The [`Self::finding`] as a degraded component of the health.
    pub fn component(&self) -> Option<Component> {
        self.finding().map(|it| Component::new("name", Verdict::Degraded, it.to_string()))
    }

    /// A finding that refuses a failover, if another agent with this name was seen recently.
    pub fn finding(&self) -> Option<Finding> {
        let (other, _) =
            self.duplicate.borrow().filter(|(_, seen_at)| seen_at.elapsed() < self.ttl)?;
        let own = self.own.borrow();
        let Registration { host, kind, api, .. } = &*own;
        let words = format!(
            "two machines have the name {host}: `pgcm {kind}` runs at {api} and at {other}, and only one would be paused"
        );
        Some(
            Check::AgentName
                .refuse(words, "give each its own `name` in [node] and restart pgcm there"),
        )
    }
}
