//! Whether the cluster is whole, so that the next node may stop. No IO.

use std::collections::BTreeSet;

use crate::{
    model::{
        AgentKind, AgentStatus, Check, ClusterView, Component, DETACHED, Finding, Severity,
        Verdict, finding::joined,
    },
    operation::restart::plan::{Cluster, Node},
};

/// What `pgcm status` sees.
#[derive(Debug, Clone, Default)]
pub struct ClusterStatus {
    pub view: Option<ClusterView>,
    pub agents: Vec<AgentStatus>,
    pub problems: Vec<Finding>,
}

impl ClusterStatus {
    /// The status of the supervise on `node`.
    pub fn supervise(&self, node: &str) -> Option<&AgentStatus> {
        let mut all = self.agents.iter().filter(|it| it.registration.kind == AgentKind::Supervise);
        all.find(|it| it.registration.host == node)
    }

    /// When Postgres on `node` started. `None` if it does not answer.
    pub fn started(&self, node: &str) -> Option<u64> {
        Some(self.supervise(node)?.pending.as_ref()?.started_unix_ms)
    }

    /// The cluster, if it has all `known` nodes and no problem that a stop would make worse. With `needs_members`, for
    /// machines that may reboot, problems of etcd's members count too.
    ///
    /// # Errors
    /// What is missing.
    pub fn healthy_cluster(
        &self,
        known: &BTreeSet<String>,
        needs_members: bool,
    ) -> Result<Cluster, String> {
        let matters = |it: &&Finding| {
            it.severity == Severity::Refuse
                || it.check == Check::Status
                || (needs_members && it.check == Check::EtcdMembers)
        };
        joined(self.problems.iter().filter(matters)).map_or(Ok(()), Err)?;
        let view = self.view.as_ref().ok_or("no primary is published")?;
        // A cluster manager may forget a node that is away.
        if let Some(name) = known.iter().find(|name| !view.nodes().any(|it| it == *name)) {
            return Err(format!("{name} has not come back"));
        }
        if let Some(name) = view.unconfirmed.first() {
            return Err(format!("the cluster manager has not confirmed {name} as synchronous"));
        }
        let standbys = view.standbys.iter().map(|it| match &*it.state {
            "streaming" | DETACHED => self.node(&it.name, &it.sync_state),
            state => Err(format!("{} does not stream: its state is {state}", it.name)),
        });
        Ok(Cluster {
            primary: self.node(&view.primary.name, "")?,
            standbys: standbys.collect::<Result<_, _>>()?,
            successor: view.next_primary().map(|it| it.name.clone()).unwrap_or_default(),
        })
    }

    /// The node `name`, if its own supervise reports a healthy Postgres. The published view may be seconds old.
    fn node(&self, name: &str, sync_state: &str) -> Result<Node, String> {
        let agent =
            self.supervise(name).ok_or_else(|| format!("{name} has no `pgcm supervise`"))?;
        let is_unwell = |it: &&Component| it.name == "postgres" && it.verdict != Verdict::Healthy;
        if let Some(Component { message, .. }) = agent.components.iter().find(is_unwell) {
            return Err(format!("Postgres on {name}: {message}"));
        }
        let pending = agent.pending.clone().ok_or_else(|| {
            format!("pgcm on {name} does not say whether Postgres needs a restart; if it is older, update it")
        })?;
        Ok(Node { name: name.to_owned(), sync_state: sync_state.to_owned(), pending })
    }
}
