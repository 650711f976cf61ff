//! Which agents take part, and in which order they pause.

use std::{collections::BTreeSet, sync::Arc};

use pgcm_system::printable::one_line;

use crate::{
    etcd::{Etcd, EtcdError, readers::Readers},
    model::{
        attempt::Operation,
        clocks::Ahead,
        finding::Finding,
        inventory::Inventory,
        registration::{AGENTS, AgentKind, Registered, Registration},
    },
    rpc::{Peer, PeerOptions, host_of},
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
    pub inventory: Inventory,
    /// Whether Patroni runs its Postgres.
    pub has_patroni: bool,
    /// How far its clock is ahead of this machine's clock, if it reports the time.
    pub clock: Option<Ahead>,
    pub peer: Peer,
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

/// Returns the agents that the operator named, or else those registered in etcd. The findings say what in the
/// registrations prevents `operation`.
///
/// A client that can write to etcd cannot redirect a call, because an agent must show a certificate for its
/// host.
///
/// # Errors
/// [`EtcdError`] when the registrations cannot be read.
pub async fn discover(
    etcd: &Etcd,
    operation: Operation,
    endpoints: &[String],
    options: &PeerOptions,
) -> Result<(Vec<Candidate>, Vec<Finding>), EtcdError> {
    let named = |endpoint: &String| {
        let host = host_of(endpoint).to_owned();
        (endpoint.clone(), endpoint.clone(), host, None)
    };
    let mut found: Vec<(String, String, String, Option<Registration>)> =
        endpoints.iter().map(named).collect();
    let registered = etcd.get_prefix(AGENTS).await?;
    let mut findings = Vec::new();
    // An agent that is not named still reads the lock.
    if let Err(older) = Readers::of(&registered).understand(&operation) {
        findings.push(Finding::refuse(
            "agent-format",
            format!("not all agents can follow this operation: {older}"),
        ));
    }
    for entry in registered.entries.iter().filter(|_| endpoints.is_empty()) {
        match Registered::read(&entry.key, &entry.value) {
            Registered::Known(agent) => {
                let name = format!("{}/{}", agent.host, agent.kind);
                found.push((name, agent.api.to_string(), agent.host.clone(), Some(agent)));
            }
            Registered::Newer(agent) => {
                findings
                    .extend(agent.obstacle().map(|words| Finding::refuse("agent-format", words)));
            }
            Registered::Invalid(_) => {
                let words = format!(
                    "{} in etcd is not a registration; delete it (a running agent registers again)",
                    one_line(&entry.key)
                );
                findings.push(Finding::refuse("agent-address", words));
            }
        }
    }
    let mut candidates = Vec::new();
    for (name, authority, host, registration) in found {
        match Peer::new(&name, &authority, &host, options) {
            Ok(peer) => candidates.push(Candidate { peer, registration }),
            Err(error) => findings.push(Finding::refuse("agent-address", error.to_string())),
        }
    }
    Ok((candidates, findings))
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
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
            inventory: Inventory::default(),
            has_patroni: false,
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
