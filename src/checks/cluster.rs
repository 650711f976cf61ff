//! Checks that need the answers of all agents. They do no IO, and each finding says what to do.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcm_postgres::{observer::client_settings::NOTICED, standby::Standby};

use crate::{
    checks::slots,
    model::{
        clocks::{NOTABLE, furthest_apart, notable},
        cluster::ClusterView,
        expected::missing,
        finding::{Finding, Severity},
        registration::AgentKind,
    },
    operation::{agents::Agent, failover::FailoverOptions},
    pgbouncer::secrets::outdated,
};

/// Finds problems that no agent can see alone. `asked` are the names of all agents, and `agents` those that answered.
pub(crate) fn judge(
    options: &FailoverOptions,
    view: Result<&ClusterView, &Finding>,
    agents: &[Arc<Agent>],
    asked: &[String],
    bystanders: &[&str],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !agents.iter().any(|agent| agent.kind == AgentKind::Proxy && agent.pauses) {
        let words = "no `pgcm proxy` with a PgBouncer was found, so clients cannot be paused; start \
                     it on every machine with a PgBouncer";
        findings.push(Finding::refuse("no-proxy", words));
    }
    expected_agents(&options.expected_agents, agents, bystanders, &mut findings);
    let mut versions: BTreeSet<&str> = agents.iter().map(|agent| agent.version.as_str()).collect();
    versions.insert(crate::version::get());
    if versions.len() > 1 {
        let list = Vec::from_iter(versions).join(", ");
        let words =
            format!("agents and this pgcm run different versions ({list}); finish the upgrade");
        findings.push(Finding::warn("versions", words));
    }
    findings.extend(clocks(options, agents));
    match view {
        Ok(view) => {
            members(view, agents, asked, bystanders, &mut findings);
            findings.extend(target(options, view));
            findings.extend(sync_after_move(options, view, agents));
            findings.extend(slots(options, view, agents));
            findings.extend(collations(options, view, agents));
            findings.extend(preloaded_libraries(options, view, agents));
            findings.extend(client_settings(options, view, agents));
            findings.extend(secrets(view, agents));
        }
        Err(finding) => findings.push(finding.clone()),
    }
    findings
}

/// Checks that the clocks of all machines agree.
fn clocks(options: &FailoverOptions, agents: &[Arc<Agent>]) -> Option<Finding> {
    let known = || agents.iter().filter_map(|agent| Some((agent, agent.clock?)));
    // Patroni compares no clocks.
    let of_postgres = known().filter(|(it, _)| it.kind == AgentKind::Supervise && !it.has_patroni);
    let apart = furthest_apart(of_postgres.map(|(agent, clock)| (&*agent.host, clock)));
    let limit = most_apart(options);
    match apart.filter(|apart| apart.by >= limit) {
        Some(apart) => {
            let words = format!(
                "{apart}: Pacemaker could treat the request to move the primary as expired, and clients would wait \
                 for nothing, or it could act on the request much later. No failover begins if the difference is \
                 {limit:?} or more. Correct the wrong clock (chronyc makestep), and check that it stays synchronized \
                 (timedatectl)"
            );
            Some(Finding::refuse("clocks", words))
        }
        None => {
            let apart = furthest_apart(known().map(|(agent, clock)| (&*agent.host, clock)));
            notable(apart.as_ref()).map(|words| Finding::warn("clocks", words))
        }
    }
}

/// If the clocks of Postgres nodes differ by this much or more, no failover begins.
///
/// The move constraint contains the time at which it expires: the primary's clock when it is made, plus
/// `constraint-lifetime`. Pacemaker's DC compares that time with its own clock, and any node may be the DC.
/// If the DC's clock is ahead by `d`, the constraint lasts `lifetime - d`. That must not be less than
/// `pacemaker-timeout`, the longest time that a move may take. If the DC's clock is behind by `d`, the
/// constraint lasts `lifetime + d`. The same limit keeps that below twice the lifetime.
fn most_apart(options: &FailoverOptions) -> Duration {
    // Synchronized clocks may differ by up to `NOTABLE`, so the limit is never lower than that.
    options.constraint_lifetime.saturating_sub(options.pacemaker_timeout).max(NOTABLE)
}

/// Checks that each agent named in the configuration is registered.
fn expected_agents(
    expected: &[String],
    agents: &[Arc<Agent>],
    bystanders: &[&str],
    findings: &mut Vec<Finding>,
) {
    let names: Vec<_> =
        agents.iter().map(|agent| format!("{}/{}", agent.host, agent.kind)).collect();
    let is_apart =
        |name: &String| name.strip_suffix("/supervise").is_some_and(|it| bystanders.contains(&it));
    let (apart, needed): (Vec<_>, Vec<_>) = expected.iter().cloned().partition(is_apart);
    findings.extend(
        missing(&apart, &names).into_iter().map(|what| Finding::warn("agent-expected", what)),
    );
    for what in missing(&needed, &names) {
        let words = format!(
            "{what}. Otherwise clients would get errors. If it is gone for good, remove it from the configuration"
        );
        findings.push(Finding::refuse("agent-expected", words));
    }
}

/// Warns if only the target will hold the newest commits until the old primary is back.
fn sync_after_move(
    options: &FailoverOptions,
    view: &ClusterView,
    agents: &[Arc<Agent>],
) -> Option<Finding> {
    let target = expected(options, view)?;
    let old = &view.primary.name;
    let has_patroni = agents.iter().any(|agent| agent.has_patroni);
    // With Patroni, each standby that may become synchronous is `potential`.
    let counts =
        |it: &Standby| it.state == "streaming" && !(has_patroni && it.sync_state == "async");
    let has_other = view.standbys.iter().any(|it| it.name != target && counts(it));
    let harm = if has_patroni {
        format!(
            " and may be synchronous. Clients wait until {old} is back, at most synchronous-wait"
        )
    } else {
        format!(
            ". Until {old} is back, each commit is on {target} alone, or waits if the resource has strict=true"
        )
    };
    let words = format!(
        "no standby except {target} is streaming{harm}; if that matters, bring up another standby first. Right \
         after a failover, wait until the others have connected"
    );
    (!has_other).then(|| Finding::warn("sync-after-move", words))
}

/// Checks that the target has the replication slots of the primary.
fn slots(options: &FailoverOptions, view: &ClusterView, agents: &[Arc<Agent>]) -> Vec<Finding> {
    let of = |host: &str| Some(&supervise(agents, host)?.inventory.slots);
    let Some(target) = expected(options, view) else { return Vec::new() };
    let both = of(&view.primary.name).zip(of(&target));
    both.map(|(wanted, there)| slots::findings(view, &target, wanted, there)).unwrap_or_default()
}

/// Checks that the standbys sort text like the primary. Otherwise their indexes on text may be corrupt: queries miss
/// rows.
fn collations(
    options: &FailoverOptions,
    view: &ClusterView,
    agents: &[Arc<Agent>],
) -> Vec<Finding> {
    let Some(primary) = supervise(agents, &view.primary.name) else { return Vec::new() };
    let target = expected(options, view);
    let others = agents.iter().filter(|agent| agent.kind == AgentKind::Supervise);
    let differs = |agent: &&Arc<Agent>| {
        sort_differently(&primary.inventory.collations, &agent.inventory.collations)
    };
    let finding = |agent: &Arc<Agent>| {
        let (host, collations) = (&agent.host, &agent.inventory.collations);
        let words = format!(
            "{host} sorts text by {}, and {} by {}, so indexes on text could return wrong results on {host}; install \
             the same release of the operating system on both, or run REINDEX after the failover",
            collations.join(" and "),
            primary.host,
            primary.inventory.collations.join(" and ")
        );
        if target.as_ref() == Some(host) {
            Finding::refuse("collations", words)
        } else {
            Finding::warn("collations", words)
        }
    };
    others.filter(differs).map(finding).collect()
}

/// Whether two nodes, which have the same databases, sort them by different versions. If one lists fewer versions, it
/// had no time to look into all databases, or its agent is older.
fn sort_differently(ours: &[String], theirs: &[String]) -> bool {
    let lacks = |these: &[String], others: &[String]| others.iter().any(|it| !these.contains(it));
    lacks(ours, theirs) && lacks(theirs, ours)
}

/// Libraries that only administrators notice.
const FOR_ADMINISTRATORS: [&str; 5] =
    ["auth_delay", "auto_explain", "passwordcheck", "pg_prewarm", "pg_stat_statements"];

/// Checks that the target preloads the libraries of the primary. Queries that need another one fail.
fn preloaded_libraries(
    options: &FailoverOptions,
    view: &ClusterView,
    agents: &[Arc<Agent>],
) -> Option<Finding> {
    let target = expected(options, view)?;
    let setting = |host: &str| supervise(agents, host)?.inventory.preloaded_libraries.as_deref();
    let there = libraries(setting(&target)?);
    let mut missing = libraries(setting(&view.primary.name)?);
    missing.retain(|library| !there.contains(library));
    let is_noticed = missing.iter().any(|library| !FOR_ADMINISTRATORS.contains(library));
    let (severity, harm) = match is_noticed {
        true => (Severity::Refuse, ", so queries could fail there"),
        false => (Severity::Warn, ""),
    };
    let words = format!(
        "shared_preload_libraries on {target} lacks {}{harm}; add what is missing, and restart Postgres on {target}",
        missing.join(", ")
    );
    (!missing.is_empty()).then(|| Finding { severity, ..Finding::refuse("extensions", words) })
}

/// The libraries in the value of `shared_preload_libraries`.
fn libraries(setting: &str) -> Vec<&str> {
    let libraries = setting.split(',').map(|library| library.trim_matches([' ', '"']));
    let libraries = libraries.map(|library| library.trim_start_matches("$libdir/"));
    libraries.filter(|library| !library.is_empty()).collect()
}

/// Checks that clients get the same settings from the configuration files of the target.
fn client_settings(
    options: &FailoverOptions,
    view: &ClusterView,
    agents: &[Arc<Agent>],
) -> Option<Finding> {
    let target = expected(options, view)?;
    let primary = &view.primary.name;
    let [old, new] = [supervise(agents, primary)?, supervise(agents, &target)?];
    let differences = NOTICED.iter().filter_map(|(name, harm)| {
        let (old, new) = (setting(old, name)?, setting(new, name)?);
        let words = format!("{name} is {new:?} there and {old:?} on {primary}, so {harm}");
        (!old.eq_ignore_ascii_case(new)).then_some(words)
    });
    let differences: Vec<_> = differences.collect();
    let words = format!(
        "after the failover clients get other settings from the configuration of {target}: {}; make them equal, and \
         run on {target}: SELECT pg_reload_conf() (archive_mode needs a restart)",
        differences.join("; ")
    );
    (!differences.is_empty()).then(|| Finding::warn("client-settings", words))
}

/// What an agent reports about the setting `name` of its Postgres.
fn setting<'a>(agent: &'a Agent, name: &str) -> Option<&'a str> {
    let mut all = agent.inventory.client_settings.iter().filter_map(|one| one.split_once(" = "));
    all.find(|(own, _)| *own == name).map(|(_, value)| value)
}

/// Checks that no PgBouncer has a user's previous password. It keeps its connections to the primary, but can open none to
/// the new one.
fn secrets(view: &ClusterView, agents: &[Arc<Agent>]) -> Vec<Finding> {
    let Some(primary) = supervise(agents, &view.primary.name) else { return Vec::new() };
    let proxies = agents.iter().filter(|agent| agent.kind == AgentKind::Proxy);
    let outdated = proxies.filter_map(|agent| {
        let users = outdated(&agent.inventory.secrets, &primary.inventory.secrets);
        let words = format!(
            "the PgBouncer on {} has an old secret of {}, so these users could not log in after the failover; copy the \
             secrets from pg_authid to its auth_file again, and run RELOAD on its console",
            agent.host,
            users.join(", ")
        );
        (!users.is_empty()).then(|| Finding::refuse("pgbouncer-secrets", words))
    });
    outdated.collect()
}

/// The supervise of a node. If it is missing, another check reports that.
pub(crate) fn supervise<'a>(agents: &'a [Arc<Agent>], host: &str) -> Option<&'a Agent> {
    let found = |agent: &&Arc<Agent>| agent.kind == AgentKind::Supervise && agent.host == host;
    agents.iter().find(found).map(AsRef::as_ref)
}

/// Checks that each node has a supervise, and each node with a PgBouncer a proxy that makes it follow the primary.
fn members(
    view: &ClusterView,
    agents: &[Arc<Agent>],
    asked: &[String],
    bystanders: &[&str],
    findings: &mut Vec<Finding>,
) {
    let standbys = view.standbys.iter().map(|standby| &standby.name);
    for node in std::iter::once(&view.primary.name).chain(standbys) {
        let here = || agents.iter().filter(|agent| agent.host == *node);
        // Without Postgres, nobody has to prepare it.
        // One that does not answer has a finding of its own.
        let is_needed =
            !view.stopped.contains(node) && !asked.contains(&format!("{node}/supervise"));
        if is_needed && !here().any(|agent| agent.kind == AgentKind::Supervise) {
            let words = format!(
                "no `pgcm supervise` of {node} was found; start it there: systemctl enable --now pgcm-supervise"
            );
            let severity =
                if bystanders.contains(&&**node) { Severity::Warn } else { Severity::Refuse };
            findings.push(Finding { severity, ..Finding::refuse("agent-missing", words) });
        } else if here().any(|agent| agent.pauses) && !here().any(|agent| agent.follows) {
            let words = format!(
                "no `pgcm proxy` of {node} was found: its PgBouncer would be paused and resumed, but \
                 would not follow the primary; start it there: systemctl enable --now pgcm-proxy"
            );
            findings.push(Finding::refuse("proxy-missing", words));
        }
    }
}

fn target(options: &FailoverOptions, view: &ClusterView) -> Option<Finding> {
    let Some(target) = &options.target else {
        let words = "no standby is synchronous, so none is certain to have every commit; see \
                     `pgcm status` and pg_stat_replication on the primary";
        return view
            .next_primary()
            .is_none()
            .then(|| Finding::refuse("no-synchronous-standby", words));
    };
    if *target == view.primary.name {
        let words = format!("{target} is already the primary");
        return Some(Finding::refuse("target", words));
    }
    match view.standbys.iter().find(|standby| standby.name == *target) {
        // The supervise of the primary knows whether the cluster manager can make a potential one synchronous.
        Some(standby) if standby.is_synchronous() || standby.sync_state == "potential" => None,
        // It also knows why an asynchronous one may not be promoted yet.
        Some(standby) if standby.state == "streaming" && !view.asynchronous.is_empty() => None,
        Some(standby) => Some(Finding::refuse(
            "target",
            format!(
                "{target} is {} and {}; only a synchronous standby is certain to have every commit",
                standby.state, standby.sync_state
            ),
        )),
        None => {
            let known: Vec<&str> = view.standbys.iter().map(|s| s.name.as_str()).collect();
            let words =
                format!("{target} is not a connected standby (connected: {})", known.join(", "));
            Some(Finding::refuse("target", words))
        }
    }
}

/// The node that will become the primary. `None` if there is no such standby.
pub(crate) fn expected(options: &FailoverOptions, view: &ClusterView) -> Option<String> {
    let standby = match &options.target {
        Some(named) => view.standbys.iter().find(|standby| standby.name == *named),
        None => view.next_primary(),
    };
    standby.map(|standby| standby.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lists_fewer_versions_does_not_sort_differently() {
        let versions = |list: &str| -> Vec<String> {
            list.split_terminator(", ").map(str::to_owned).collect()
        };
        for (ours, theirs, expected) in [
            ("ICU 153.14, libc 2.36", "ICU 153.14, libc 2.36", false),
            ("ICU 153.14, libc 2.36", "libc 2.36", false),
            ("ICU 153.14", "", false),
            ("ICU 153.14, libc 2.36", "ICU 153.14, libc 2.41", true),
            ("ICU 153.14, libc 2.36", "libc 2.41", true),
        ] {
            let (ours, theirs) = (versions(ours), versions(theirs));
            assert_eq!(sort_differently(&ours, &theirs), expected, "{ours:?} {theirs:?}");
            assert_eq!(sort_differently(&theirs, &ours), expected, "{ours:?} {theirs:?}");
        }
    }
}
