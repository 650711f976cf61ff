//! Detects another agent with the same name: a planned failover would pause only one of the two.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{
    agent::{checks::Checks, register::Duplicate},
    checks::MoveParameters,
    model::{Check, Component, Finding, Health, Inventory, Registration, Verdict},
};

/// The checks of an agent, and the check for a duplicate name.
pub struct WithDuplicateName {
    checks: Arc<dyn Checks>,
    own: watch::Receiver<Registration>,
    duplicate: watch::Receiver<Duplicate>,
    /// A duplicate that was not seen for this long is gone.
    ttl: Duration,
}

impl WithDuplicateName {
    /// `ttl` is the lifetime of the registrations.
    pub fn new(
        checks: Arc<dyn Checks>,
        own: watch::Receiver<Registration>,
        duplicate: watch::Receiver<Duplicate>,
        ttl: Duration,
    ) -> Self {
        Self { checks, own, duplicate, ttl }
    }

    fn finding(&self) -> Option<Finding> {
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

#[tonic::async_trait]
impl Checks for WithDuplicateName {
    async fn findings(&self, terms: &MoveParameters) -> Vec<Finding> {
        let mut findings = self.checks.findings(terms).await;
        findings.extend(self.finding());
        findings
    }

    async fn inventory(&self, terms: &MoveParameters) -> Inventory {
        self.checks.inventory(terms).await
    }

    async fn health(&self) -> Health {
        let mut health = self.checks.health().await;
        let component = |it: Finding| Component::new("name", Verdict::Degraded, it.to_string());
        health.components.extend(self.finding().map(component));
        health
    }
}
