//! Finds the agents that take part in an operation.

use pgcm_system::printable::one_line;

use crate::{
    model::{AGENTS, Check, Finding, Operation, Registered, Registration},
    rpc::{Peer, PeerOptions, agent::Candidate, host_of},
    store::{Store, StoreError, readers::Readers},
};

/// Returns the agents that the operator named, or else those registered in etcd. The findings say what in the
/// registrations prevents `operation`.
///
/// A client that can write to etcd cannot redirect a call, because an agent must show a certificate for its
/// host.
///
/// # Errors
/// [`StoreError`] when the registrations cannot be read.
pub async fn discover(
    store: &Store,
    operation: Operation,
    endpoints: &[String],
    options: &PeerOptions,
) -> Result<(Vec<Candidate>, Vec<Finding>), StoreError> {
    let named = |endpoint: &String| {
        let host = host_of(endpoint).to_owned();
        (endpoint.clone(), endpoint.clone(), host, None)
    };
    let mut found: Vec<(String, String, String, Option<Registration>)> =
        endpoints.iter().map(named).collect();
    let registered = store.get_prefix(AGENTS).await?;
    let mut findings = Vec::new();
    // An agent that is not named still reads the lock.
    if let Err(older) = Readers::of(&registered).understand(&operation) {
        findings.push(
            Check::AgentFormat
                .refuse(format!("not all agents can follow this operation: {older}"), ""),
        );
    }
    for entry in registered.entries.iter().filter(|_| endpoints.is_empty()) {
        match Registered::read(&entry.key, &entry.value) {
            Registered::Known(agent) => {
                let name = format!("{}/{}", agent.host, agent.kind);
                found.push((name, agent.api.to_string(), agent.host.clone(), Some(agent)));
            }
            Registered::Newer(agent) => {
                findings.extend(agent.obstacle());
            }
            Registered::Invalid(_) => {
                let words = format!("{} in etcd is not a registration", one_line(&entry.key));
                let remedy = "delete it (a running agent registers again)";
                findings.push(Check::AgentAddress.refuse(words, remedy));
            }
        }
    }
    let mut candidates = Vec::new();
    for (name, authority, host, registration) in found {
        match Peer::new(&name, &authority, &host, options) {
            Ok(peer) => candidates.push(Candidate { peer, registration }),
            Err(error) => findings.push(Check::AgentAddress.refuse(error.to_string(), "")),
        }
    }
    Ok((candidates, findings))
}
