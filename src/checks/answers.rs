//! Turns the answers of one agent into findings. No IO.

use crate::{
    manager::profile::{Advice, Profile},
    model::{
        AgentKind, Check, ClusterView, Component, Finding, Quality, Registration, ReportedFinding,
        StoreKind, platform::agent_remedy,
    },
    rpc::{
        PeerError,
        agent::{Agent, AgentAnswers, Candidate},
        pb,
    },
};

/// The Postgres nodes that take no part in a move between `moving`: no client depends on their supervise. The machines
/// `passive` have a node of the other cluster in a major upgrade.
pub(crate) fn bystanders<'a>(
    view: &'a ClusterView,
    moving: &[&str],
    asked: &[AgentAnswers],
    passive: &'a [String],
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
    let others = passive.iter().filter(|host| view.nodes().all(|node| node != *host));
    standbys
        .chain(&view.offline)
        .map(String::as_str)
        .filter(is_apart)
        .chain(others.map(String::as_str))
        .collect()
}

/// Turns an agent's answers into findings. Returns the agent if it can take part. What concerns only the node of one of
/// the `bystanders` prevents nothing.
pub(crate) fn judge_agent(
    asked: AgentAnswers,
    bystanders: &[&str],
    manager: &dyn Profile,
    findings: &mut Vec<ReportedFinding>,
) -> Option<Agent> {
    let AgentAnswers { name, health, checked, candidate: Candidate { peer, registration } } = asked;
    let told = health.as_ref().ok().and_then(|(it, _)| Some((it.host.clone(), kind_of(it)?)));
    let (host, kind) = registration.as_ref().map(|it| (it.host.clone(), it.kind)).or(told).unzip();
    let is_apart = kind == Some(AgentKind::Supervise)
        && bystanders.iter().any(|it| host.as_deref() == Some(it));
    let mut add = |finding: Finding| {
        let matters = !(is_apart && finding.check.is(Quality::Local));
        let finding = Finding { node: host.clone(), ..finding.matters_if(matters) };
        findings.push(ReportedFinding { by: name.clone(), kind, finding, overridden: false });
    };
    let (health, clock) = health.map_err(|error| add(unanswered(&error))).ok()?;
    if let Some(finding) = registration.and_then(|agent| other_agent(&agent, &health)) {
        add(finding);
        return None;
    }
    health
        .components
        .iter()
        .filter_map(|it| unhealthy(&it.clone().into(), manager))
        .for_each(&mut add);
    let mut checked = checked.unwrap_or_else(|error| {
        let remedy = match error {
            PeerError::TimedOut { .. } => {
                "see its log; a busy machine may need a longer --health-check-timeout"
            }
            _ => "see its log, and check that all agents run the same version",
        };
        add(Check::AgentChecks.refuse(error.to_string(), remedy));
        pb::CheckResponse::default()
    });
    checked.findings.drain(..).map(Finding::from).for_each(&mut add);
    let Some(kind) = kind_of(&health) else {
        let remedy =
            "list only addresses of `pgcm supervise` and `pgcm proxy` in failover.endpoints";
        add(Check::AgentKind.refuse(format!("it reports the kind `{}`", health.kind), remedy));
        return None;
    };
    let pb::HealthResponse { host, version, pauses, follows, drains, only_readers, .. } = health;
    Some(Agent {
        host,
        kind,
        version,
        pauses,
        follows,
        drains,
        only_readers,
        inventory: checked.into(),
        clock,
        peer,
    })
}

fn unanswered(error: &PeerError) -> Finding {
    match error {
PeerError::OtherHost { .. } => Check::AgentAddress.refuse(
error.to_string(),
"set node.name and node.address on each machine to its own values, and check that its certificate is for \
             that name (pgcm check-config)",
),
_ => Check::AgentHealth.refuse(
error.to_string(),
agent_remedy(None, "see its log there (journalctl -u pgcm-supervise -u pgcm-proxy), or start it again. If its machine is gone \
             for good, its registration expires by itself"),
),
}
}

/// What a component means for a failover, and where to find the cause.
fn unhealthy(component: &Component, manager: &dyn Profile) -> Option<Finding> {
    let finding = component.finding()?;
    let look = manager.advice(Advice::Look);
    let remedy = match finding.check {
        // The checks of the agent report the same.
        Check::Resources => return None,
        // An agent's certificate works until it expires. After that the agent cannot answer at all. That of Postgres
        // does not prevent a failover.
        Check::Certificate => return Some(finding.matters_if(false)),
        Check::ClusterHealth | Check::ManagerHealth => look,
        Check::PostgresHealth => format!("look at the log of Postgres there, and {look}"),
        Check::PgbouncerHealth => "look at the logs of PgBouncer and of `pgcm proxy` there".into(),
        Check::EtcdHealth => format!("look at: {}", StoreKind::for_hints().status_command()),
        _ => "look at its log".into(),
    };
    Some(Finding { remedy, ..finding })
}

fn kind_of(health: &pb::HealthResponse) -> Option<AgentKind> {
    [AgentKind::Supervise, AgentKind::Proxy].into_iter().find(|it| it.to_string() == health.kind)
}

/// A finding if another agent answers at the registered address. That agent would be paused twice,
/// and the registered one never.
fn other_agent(registered: &Registration, answers: &pb::HealthResponse) -> Option<Finding> {
    let Registration { host, kind, api, .. } = registered;
    if answers.host == *host && answers.kind == kind.to_string() {
        return None;
    }
    let words = format!(
        "{}/{} answers at {api}, where {host}/{kind} is registered",
        answers.host, answers.kind
    );
    let remedy =
        "set api.supervise-listen and api.proxy-listen to different ports there, and restart both";
    Some(Check::AgentAddress.refuse(words, remedy))
}
