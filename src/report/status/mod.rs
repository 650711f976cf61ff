//! `pgcm status`: collects what etcd and the agents report, and prints it as text or JSON.

pub mod gather;
pub mod last_failover;
pub mod question;

use std::collections::{BTreeMap, BTreeSet};

use pgcm_postgres::standby::Standby;
use serde::{Serialize, Serializer};

use crate::{
    model::{
        agent_status::AgentStatus,
        attempt::{Attempt, FAILOVER},
        change::RUNNING,
        cluster::{ClusterView, DETACHED, DISCONNECTED, Primary},
        failed_action::ShownFailure,
        finding::Finding,
        health::Verdict,
        registration::{AgentKind, NewerAgent, Registration},
    },
    report::{
        status::last_failover::LastFailover,
        table::{table, wrapped},
    },
};

/// The width of a small terminal.
pub(crate) const COLUMNS: usize = 80;

/// Everything that `status` knows. The JSON output has all of it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Status {
    /// Value of `/master`.
    pub primary_address: Option<String>,
    pub cluster: Option<ClusterView>,
    /// Why this machine cannot ask agents. `problems` has it too.
    #[serde(skip)]
    pub unasked: Option<String>,
    pub agents: Vec<AgentStatus>,
    /// Agents that this pgcm is too old to ask.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub newer_agents: Vec<NewerAgent>,
    pub failover: Option<Attempt>,
    /// The result of the last planned failover.
    pub last_failover: Option<LastFailover>,
    /// Nodes where Postgres is stopped or failed: why, and what to run.
    pub failed_actions: Vec<ShownFailure>,
    /// Problems, each with what to do. Empty if everything works.
    #[serde(serialize_with = "as_sentences")]
    pub problems: Vec<Finding>,
}

fn as_sentences<S: Serializer>(problems: &[Finding], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(problems.iter().map(Finding::to_string))
}

impl Status {
    /// The supervise of `node`, if it is registered.
    pub(crate) fn supervise(&self, node: &str) -> Option<&AgentStatus> {
        let is_it = |it: &Registration| it.host == node && it.kind == AgentKind::Supervise;
        self.agents.iter().find(|agent| is_it(&agent.registration))
    }

    /// The status as text for a terminal. Sentences are broken into lines of at most `columns`. Commands are not, so
    /// that they can be copied.
    pub fn text(&self, columns: usize) -> String {
        let mut out = String::new();
        for line in self.summary() {
            out.push_str(&wrapped(&line, 10, columns));
        }
        out.push('\n');
        out.push_str(&table(&self.standby_rows()));
        out.push('\n');
        out.push_str(&table(&self.agent_rows()));
        let versions = self.versions();
        if versions.len() > 1 || !self.newer_agents.is_empty() {
            out.push_str("\nVersions\n");
            for (version, agents) in versions {
                out.push_str(&wrapped(&format!("  {version}: {}", agents.join(", ")), 4, columns));
            }
        }
        if !self.failed_actions.is_empty() {
            out.push_str("\nFailed\n");
        }
        for failed in &self.failed_actions {
            for (place, line) in failed.text().lines().enumerate() {
                let columns = if place == 0 { columns } else { usize::MAX };
                out.push_str(&wrapped(&format!("  {line}"), 4, columns));
            }
        }
        if !self.problems.is_empty() {
            out.push_str("\nProblems\n");
        }
        for problem in &self.problems {
            out.push_str(&wrapped(&format!("  {problem}"), 4, columns));
        }
        out
    }

    /// The primary, the failover lock and the last failover: one line for each.
    fn summary(&self) -> Vec<String> {
        let primary = self.cluster.as_ref().map(|view| &view.primary);
        let primary = match (&self.primary_address, primary) {
            (Some(address), Some(Primary { name, timeline, .. })) => {
                format!("{name} ({address}), timeline {timeline}")
            }
            (Some(address), None) => address.clone(),
            (None, _) => "none published".to_owned(),
        };
        let lock = match &self.failover {
            Some(Attempt { purpose, holder, started_at, step, .. }) if purpose == FAILOVER => {
                format!("Failover  by {holder}, since {started_at}, at step {step}")
            }
            Some(Attempt { purpose, holder, started_at, .. }) => {
                format!("Lock      held by {holder}, since {started_at}: {purpose}")
            }
            None => "Failover  none running".to_owned(),
        };
        let last = self.last_failover.as_ref().filter(|last| last.outcome != RUNNING);
        let last = last.map(|last| format!("Last      {}", last.text()));
        [format!("Primary   {primary}"), lock].into_iter().chain(last).collect()
    }

    fn standby_rows(&self) -> Vec<Vec<String>> {
        let mut rows =
            vec![["STANDBY", "ADDRESS", "STATE", "SYNC", "REPLAY LAG"].map(str::to_owned).to_vec()];
        for standby in self.cluster.iter().flat_map(|view| &view.standbys) {
            let is_stopped = self.cluster.iter().any(|view| view.stopped.contains(&standby.name));
            let upstream = self.cluster.iter().find_map(|view| view.upstreams.get(&standby.name));
            let state = match upstream {
                _ if is_stopped => "stopped".to_owned(),
                Some(upstream) => format!("{} from {upstream}", standby.state),
                None => standby.state.clone(),
            };
            rows.push(standby_row(standby, state));
        }
        for node in self.cluster.iter().flat_map(|view| &view.offline) {
            rows.push([node, "-", "offline", "-", "-"].map(str::to_owned).to_vec());
        }
        for agent in &self.agents {
            let state = |one: &Standby| format!("{} from {}", one.state, agent.registration.host);
            rows.extend(agent.standbys.iter().map(|one| standby_row(one, state(one))));
        }
        rows
    }

    /// The agents of each version.
    fn versions(&self) -> BTreeMap<&str, Vec<String>> {
        let mut versions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for Registration { host, kind, version, .. } in
            self.agents.iter().map(|agent| &agent.registration)
        {
            versions.entry(version).or_default().push(format!("{host}/{kind}"));
        }
        for NewerAgent { name, version, .. } in &self.newer_agents {
            versions.entry(version).or_default().push(format!("{name} (not asked)"));
        }
        versions
    }

    /// How many agents are healthy. A cluster can have many; [`Self::problems`] names those that are not.
    fn agent_rows(&self) -> Vec<Vec<String>> {
        let mut rows = vec![["AGENTS", "HEALTHY", "VERSION"].map(str::to_owned).to_vec()];
        for kind in [AgentKind::Supervise, AgentKind::Proxy] {
            let agents: Vec<_> =
                self.agents.iter().filter(|agent| agent.registration.kind == kind).collect();
            let healthy = agents.iter().filter(|agent| agent.verdict() == Verdict::Healthy).count();
            let healthy = if self.unasked.is_some() { "?".to_owned() } else { healthy.to_string() };
            let versions = agents.iter().map(|agent| agent.registration.version.as_str());
            let versions: BTreeSet<&str> = versions.collect();
            rows.push(vec![
                kind.to_string(),
                format!("{healthy} of {}", agents.len()),
                Vec::from_iter(versions).join(", "),
            ]);
        }
        rows
    }
}

fn standby_row(standby: &Standby, state: String) -> Vec<String> {
    let is_away = [DISCONNECTED, DETACHED].contains(&standby.state.as_str());
    let known = |value: String| if is_away { "-".to_owned() } else { value };
    vec![
        standby.name.clone(),
        standby.address.map_or_else(|| "-".to_owned(), |address| address.to_string()),
        state,
        known(standby.sync_state.clone()),
        known(format!("{} B", standby.replay_lag_bytes)),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checks::status::{Seen, problems};

    fn view() -> ClusterView {
        ClusterView {
            system_identifier: "7".to_owned(),
            observed_at: "2026-01-01T00:00:00Z".to_owned(),
            ..ClusterView::new(
                Primary {
                    name: "pg03".to_owned(),
                    address: "172.17.0.4".parse().expect("an address"),
                    timeline: 4,
                },
                vec![Standby {
                    name: "pg01".to_owned(),
                    address: "172.17.0.2".parse().ok(),
                    state: "streaming".to_owned(),
                    sync_state: "sync".to_owned(),
                    replay_lag_bytes: 0,
                }],
            )
        }
    }

    /// Nothing is published, and no agent is registered.
    fn empty() -> Status {
        Status {
            primary_address: None,
            cluster: None,
            unasked: None,
            agents: Vec::new(),
            newer_agents: Vec::new(),
            failover: None,
            last_failover: None,
            failed_actions: Vec::new(),
            problems: Vec::new(),
        }
    }

    fn agent(host: &str, kind: AgentKind, error: Option<&str>) -> AgentStatus {
        AgentStatus {
            registration: Registration {
                host: host.to_owned(),
                kind,
                api: "172.17.0.5:8081".parse().expect("an address"),
                version: "0.1.0".to_owned(),
                postgres: None,
            },
            components: vec![Component::new("etcd", Verdict::Healthy, "answers")],
            error: error.map(str::to_owned),
            clock: None,
            pauses: true,
            failed_actions: Vec::new(),
            standbys: Vec::new(),
            admission: Admission::default(),
        }
    }

    #[test]
    fn of_50_proxies_only_those_that_are_not_healthy_are_listed() {
        const REFUSED: &str = "cannot connect to 172.17.0.5:8081: connection refused";
        let mut agents = vec![agent("pg03", AgentKind::Supervise, None)];
        for number in 1..=50 {
            let error = [7, 31].contains(&number).then_some(REFUSED);
            agents.push(agent(&format!("app{number:02}"), AgentKind::Proxy, error));
        }
        let of_node = |host| {
            [AgentKind::Supervise, AgentKind::Proxy]
                .map(|kind| agent(host, kind, None).registration)
        };
        let registered = [of_node("pg01"), of_node("pg03")].concat();
        let (address, view) = ("172.17.0.4", view());
        let found = problems(&Seen {
            primary_address: Some(address),
            cluster: Some(&view),
            view_age: None,
            oldest_view: Duration::ZERO,
            registered: &registered,
            agents: &agents,
            failed_actions: &[],
        });
        let status = Status {
            primary_address: Some(address.to_owned()),
            cluster: Some(view),
            agents,
            problems: found,
            ..empty()
        };
        assert_eq!(
            status.text(80),
            "\
Primary   pg03 (172.17.0.4), timeline 4
Failover  none running

STANDBY  ADDRESS     STATE      SYNC  REPLAY LAG
pg01     172.17.0.2  streaming  sync  0 B

AGENTS     HEALTHY   VERSION
supervise  1 of 1    0.1.0
proxy      48 of 50  0.1.0

Problems
  proxy on app07 is failed: cannot connect to 172.17.0.5:8081: connection
    refused
  proxy on app31 is failed: cannot connect to 172.17.0.5:8081: connection
    refused
"
        );
    }

    #[test]
    fn while_versions_differ_each_agent_is_listed_under_its_own() {
        let mut agents =
            ["app01", "app02", "app03"].map(|host| agent(host, AgentKind::Proxy, None));
        agents[1].registration.version = "0.2.0~7.g1a2b3c4".to_owned();
        let text = Status { agents: agents.to_vec(), ..empty() }.text(80);
        let shown =
            "\nVersions\n  0.1.0: app01/proxy, app03/proxy\n  0.2.0~7.g1a2b3c4: app02/proxy\n";
        assert!(text.ends_with(shown), "{text}");
    }

    #[test]
    fn a_stopped_node_comes_with_its_reason_and_commands() {
        let status = Status {
            failed_actions: vec![ShownFailure {
                node: "pg02".to_owned(),
                action: "start".to_owned(),
                reason: "diverged from 10.0.0.1".to_owned(),
                commands: vec!["pg_rewind".to_owned(), "crm_resource --cleanup".to_owned()],
                hint: None,
            }],
            ..empty()
        };
        let shown = "Failed\n  pg02: start\n    failed: diverged\n    from 10.0.0.1\n      pg_rewind\n\
                     \x20     crm_resource --cleanup\n";
        let text = status.text(20);
        assert!(text.contains(shown), "{text}");
        let json = serde_json::to_value(&status).expect("serializable");
        assert_eq!(json["failed_actions"][0]["commands"][1], "crm_resource --cleanup");
    }

    #[test]
    fn whoever_holds_the_lock_is_shown_with_the_reason() {
        let attempt = |purpose: &str| Attempt {
            id: "a".to_owned(),
            holder: "pg09, process 7".to_owned(),
            purpose: purpose.to_owned(),
            started_at: "noon".to_owned(),
            step: "pause".to_owned(),
            pause_deadline_unix_ms: 0,
        };
        let shown = |purpose| {
            let status = Status { failover: Some(attempt(purpose)), ..empty() };
            status.text(80).lines().nth(1).unwrap_or_default().to_owned()
        };
        assert_eq!(shown("failover"), "Failover  by pg09, process 7, since noon, at step pause");
        let words = "Lock      held by pg09, process 7, since noon: with-lock: make backup";
        assert_eq!(shown("with-lock: make backup"), words);
    }
}
