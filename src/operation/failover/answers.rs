//! Asks one agent before a failover, and turns its answers into findings.

use std::time::Duration;

use crate::{
    checks::{certificate::CERTIFICATE, resources::RESOURCES},
    manager::HOW_TO_LOOK,
    model::{
        clocks::Ahead,
        cluster::ClusterView,
        finding::{Finding, Severity},
        registration::{AgentKind, Registration},
    },
    operation::{
        agents::{Agent, Candidate},
        failover::check::{Found, found},
    },
    rpc::{PeerError, pb},
};

/// The answers of one agent.
pub(super) struct Asked {
    pub name: String,
    health: Result<(pb::HealthResponse, Option<Ahead>), PeerError>,
    checked: Result<pb::CheckResponse, PeerError>,
    candidate: Candidate,
}

pub(super) async fn ask(candidate: Candidate, terms: pb::CheckRequest, limit: Duration) -> Asked {
    let peer = &candidate.peer;
    let (health, checked) = tokio::join!(peer.health_and_clock(limit), peer.check(terms, limit));
    Asked { name: peer.name().to_owned(), health, checked, candidate }
}

/// The Postgres nodes that take no part in a move between `moving`: no client depends on their supervise.
pub(super) fn bystanders<'a>(
    view: &'a ClusterView,
    moving: &[&str],
    asked: &[Asked],
) -> Vec<&'a str> {
    let pauses = |host: &str, kind: AgentKind| {
        let mut all = asked.iter().filter_map(|asked| Some(&asked.health.as_ref().ok()?.0));
        all.find(|it| it.host == host && kind_of(it) == Some(kind)).map(|health| health.pauses)
    };
    // If its supervise does not say whether there is a PgBouncer, the node is like the primary's.
    let has_pgbouncer = |host: &str| {
        let of = |host| pauses(host, AgentKind::Supervise);
        of(host).or_else(|| of(&view.primary.name)).unwrap_or(true)
    };
    let is_apart = |host: &&str| {
        !moving.contains(host) && (pauses(host, AgentKind::Proxy).is_some() || !has_pgbouncer(host))
    };
    let standbys = view.standbys.iter().map(|standby| &standby.name);
    standbys.chain(&view.offline).map(String::as_str).filter(is_apart).collect()
}

/// Turns an agent's answers into findings. Returns the agent if it can take part. What concerns only the node of one of
/// the `bystanders` prevents nothing.
pub(super) fn judge_agent(
    asked: Asked,
    bystanders: &[&str],
    findings: &mut Vec<Found>,
) -> Option<Agent> {
    let name = asked.name;
    let is_apart = name.strip_suffix("/supervise").is_some_and(|host| bystanders.contains(&host));
    let own = |found: Finding| {
        if is_apart { Finding { severity: Severity::Warn, ..found } } else { found }
    };
    let mut add = |finding| findings.push(found(&name, finding));
    let (health, clock) = match asked.health {
        Ok(health) => health,
        Err(error @ PeerError::OtherHost { .. }) => {
            let words = format!(
                "{error}; set node.name and node.address on each machine to its own values, and check that \
                 its certificate is for that name (pgcm check-config)"
            );
            add(Finding::refuse("agent-address", words));
            return None;
        }
        Err(error) => {
            let words = format!(
                "{error}; see its log there (journalctl -u pgcm-supervise -u pgcm-proxy), or start it again. If its \
                 machine is gone for good, its registration expires by itself"
            );
            add(own(Finding::refuse("agent-health", words)));
            return None;
        }
    };
    let Candidate { peer, registration } = asked.candidate;
    if let Some(words) = registration.and_then(|agent| other_agent(&agent, &health)) {
        add(Finding::refuse("agent-address", words));
        return None;
    }
    for component in &health.components {
        let is_own = ["etcd", "patroni", "postgres"].contains(&component.name.as_str());
        unhealthy(component).into_iter().for_each(|it| add(if is_own { own(it) } else { it }));
    }
    let has_patroni = health.components.iter().any(|component| component.name == "patroni");
    let mut checked = asked.checked.unwrap_or_else(|error| {
        let words = format!("{error}; see its log, and check that all agents run the same version");
        add(own(Finding::refuse("agent-checks", words)));
        pb::CheckResponse::default()
    });
    for finding in checked.findings.drain(..) {
        let is_own = ["patroni", "postgres"].contains(&finding.check.as_str());
        add(if is_own { own(reported(finding)) } else { reported(finding) });
    }
    let Some(kind) = kind_of(&health) else {
        let words = format!(
            "it reports the kind `{}`; list only addresses of `pgcm supervise` and `pgcm proxy` in \
             failover.endpoints",
            health.kind
        );
        add(Finding::refuse("agent-kind", words));
        return None;
    };
    Some(Agent {
        host: health.host,
        kind,
        version: health.version,
        pauses: health.pauses,
        follows: health.follows,
        inventory: checked.into(),
        has_patroni,
        clock,
        peer,
    })
}

fn unhealthy(component: &pb::Component) -> Option<Finding> {
    let pb::Component { name, message, .. } = component;
    let words = format!("{name}: {message}; {}", look_at(name));
    match component.verdict() {
        pb::component::Verdict::Healthy => None,
        // The checks of the agent report the same.
        _ if name == RESOURCES => None,
        // An agent's certificate works until it expires. After that the agent cannot answer at all. That of Postgres
        // does not prevent a failover.
        _ if name == CERTIFICATE => Some(Finding::warn("certificate", message.clone())),
        pb::component::Verdict::Degraded => Some(Finding::warn("health", words)),
        _ => Some(Finding::refuse("health", words)),
    }
}

/// What an agent's own checks found.
fn reported(finding: pb::Finding) -> Finding {
    match finding.severity() {
        pb::finding::Severity::Warn => Finding::warn(&finding.check, finding.message),
        _ => Finding::refuse(&finding.check, finding.message),
    }
}

fn kind_of(health: &pb::HealthResponse) -> Option<AgentKind> {
    match health.kind.as_str() {
        "supervise" => Some(AgentKind::Supervise),
        "proxy" => Some(AgentKind::Proxy),
        _ => None,
    }
}

/// Returns a message if another agent answers at the registered address. That agent would be paused twice,
/// and the registered one never.
fn other_agent(registered: &Registration, answers: &pb::HealthResponse) -> Option<String> {
    let Registration { host, kind, api, .. } = registered;
    if answers.host == *host && answers.kind == kind.to_string() {
        return None;
    }
    Some(format!(
        "{}/{} answers at {api}, where {host}/{kind} is registered; set api.supervise-listen and \
         api.proxy-listen to different ports there, and restart both",
        answers.host, answers.kind
    ))
}

/// Where to find the cause when a component is unhealthy.
fn look_at(component: &str) -> String {
    let place = match component {
        "quorum" | "constraints" => HOW_TO_LOOK,
        "postgres" => return format!("look at the log of Postgres there, and {HOW_TO_LOOK}"),
        "pgbouncer" => "look at the logs of PgBouncer and of `pgcm proxy` there",
        "etcd" => "look at: etcdctl endpoint status --cluster",
        _ => "look at its log",
    };
    place.to_owned()
}
