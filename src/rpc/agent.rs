//! The agents that take part in an operation, and the order in which they pause.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::{
    model::{
        AgentKind, Ahead, Effect, Finding, Inventory, Operation, Registration, ReportedFinding,
    },
    rpc::{Peer, PeerError, pb},
};

/// An agent that answered.
#[derive(Debug, Clone)]
pub struct Agent {
    pub host: String,
    pub kind: AgentKind,
    pub version: String,
    /// Whether it can pause and resume PgBouncers.
    pub pauses: bool,
    /// Whether it can show that its PgBouncers follow an address.
    pub follows: bool,
    /// Whether it can pause in several tries, and spare session pools.
    pub drains: bool,
    /// Whether all its clients were at standbys.
    pub only_readers: bool,
    pub inventory: Inventory,

    /// How far its clock is ahead of this machine's clock, if it reports the time.
    pub clock: Option<Ahead>,
    pub peer: Peer,
}

impl Agent {
    /// Whether its clients can go on during `operation`. Standbys outlast a stop of the primary, but not a major upgrade.
    pub fn is_spared_by(&self, operation: Operation) -> bool {
        self.only_readers && operation.has(Effect::Stop)
    }

    /// `finding` as one that this agent has reported.
    pub fn found(&self, finding: Finding) -> ReportedFinding {
        let (by, finding) = (self.peer.name().to_owned(), finding.on(&self.host));
        ReportedFinding { by, kind: Some(self.kind), finding, overridden: false }
    }
}

/// The order in which PgBouncers are paused: those on application machines first. An application's PgBouncer
/// may connect through the one on a Postgres node. If that one were paused first, the pause of the other
/// would never end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    App,
    Postgres,
}

/// A possible agent: registered in etcd, or named by the operator.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub peer: Peer,
    /// The registration, if it came from etcd.
    pub registration: Option<Registration>,
}

/// Returns all supervise agents.
pub fn supervises(agents: &[Arc<Agent>]) -> impl Iterator<Item = &Arc<Agent>> {
    agents.iter().filter(|agent| agent.kind == AgentKind::Supervise)
}

/// Returns the agents that pause, by tier: on each host the proxy, or supervise if there is no proxy.
pub fn pausers(agents: &[Arc<Agent>]) -> Vec<(Tier, Arc<Agent>)> {
    let hosts = |kind| -> BTreeSet<&str> {
        agents.iter().filter(|agent| agent.kind == kind).map(|agent| agent.host.as_str()).collect()
    };
    let (proxied, postgres) = (hosts(AgentKind::Proxy), hosts(AgentKind::Supervise));
    let mut found: Vec<(Tier, Arc<Agent>)> = agents
        .iter()
        .filter(|agent| agent.pauses)
        .filter(|agent| agent.kind == AgentKind::Proxy || !proxied.contains(agent.host.as_str()))
        .map(|agent| {
            let tier =
                if postgres.contains(agent.host.as_str()) { Tier::Postgres } else { Tier::App };
            (tier, agent.clone())
        })
        .collect();
    found.sort_by_key(|(tier, agent)| (*tier, agent.host.clone()));
    found
}

/// The supervise of a node. If it is missing, another check reports that.
pub(crate) fn supervise<'a>(agents: &'a [Arc<Agent>], host: &str) -> Option<&'a Agent> {
    supervises(agents).find(|agent| agent.host == host).map(AsRef::as_ref)
}

/// The answers of one agent.
pub struct AgentAnswers {
    pub name: String,
    pub health: Result<(pb::HealthResponse, Option<Ahead>), PeerError>,
    pub checked: Result<pb::CheckResponse, PeerError>,
    pub candidate: Candidate,
}

/// Without `terms`, the agent is not asked for its findings.
pub async fn ask(
    candidate: Candidate,
    terms: Option<pb::CheckRequest>,
    limit: Duration,
) -> AgentAnswers {
    let peer = &candidate.peer;
    let checked = async {
        match terms {
            Some(terms) => peer.check(terms, limit).await,
            None => Ok(pb::CheckResponse::default()),
        }
    };
    let (health, checked) = tokio::join!(peer.health_and_clock(limit), checked);
    AgentAnswers { name: peer.name().to_owned(), health, checked, candidate }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::rpc::PeerOptions;
    use crate::tls::tests::certificates;

    fn agent(host: &str, kind: AgentKind, pauses: bool) -> Arc<Agent> {
        let options =
            PeerOptions { connect_limit: Duration::from_secs(1), certificates: certificates(host) };
        Arc::new(Agent {
            host: host.to_owned(),
            kind,
            version: String::new(),
            pauses,
            follows: pauses,
            drains: true,
            only_readers: false,
            inventory: Inventory::default(),
            clock: None,
            peer: Peer::new(host, "127.0.0.1:1", host, &options).expect("an address"),
        })
    }

    #[tokio::test]
    async fn application_machines_pause_first_and_a_proxy_replaces_its_supervise() {
        use AgentKind::{Proxy, Supervise};
        let agents = [
            agent("pg01", Proxy, true),
            agent("pg01", Supervise, true),
            agent("pg02", Supervise, true),
            agent("pg03", Supervise, false),
            agent("app01", Proxy, true),
        ];
        let order: Vec<(Tier, String, AgentKind)> = pausers(&agents)
            .into_iter()
            .map(|(tier, agent)| (tier, agent.host.clone(), agent.kind))
            .collect();
        let expected = [
            (Tier::App, "app01".to_owned(), Proxy),
            (Tier::Postgres, "pg01".to_owned(), Proxy),
            (Tier::Postgres, "pg02".to_owned(), Supervise),
        ];
        assert_eq!(order, expected);
    }
}
