//! `pgcm doctor`: what is wrong or missing. Each cause appears once, in the order in which to correct them.

use std::{cmp::Reverse, collections::BTreeSet, fmt};

use serde::Serialize;

use crate::{
    exit::Exit,
    model::finding::{Finding, Severity},
    operation::failover::check::Found,
};

/// The check of the configuration on this machine.
pub(crate) const CONFIGURATION: &str = "configuration";
/// The check whether etcd answers.
pub(crate) const ETCD: &str = "etcd";
/// Who reports a finding that is not from an agent, as in the report of a planned failover.
pub(crate) const NO_AGENT: &str = "failover";

/// Other parts need these, so they come first.
const FIRST: [&str; 11] = [
    CONFIGURATION,
    ETCD,
    "etcd-space",
    "agent-missing",
    "agent-health",
    "quorum",
    "pacemaker",
    "patroni",
    "primary",
    "no-primary",
    "postgres",
];

/// A check, how its message begins, and the checks that say more about the same cause.
const DETAILS: [(&str, &str, &[&str]); 6] = [
    ("health", "patroni: ", &["maintenance", "patroni"]),
    ("health", "pgbouncer: ", &["pgbouncer-answer", "pgbouncer-follows", "pgbouncer-paused"]),
    ("health", "postgres: ", &["postgres"]),
    ("health", "quorum: ", &["maintenance", "pacemaker", "quorum"]),
    ("no-primary", "", &["pacemaker", "patroni", "primary", "quorum"]),
    ("no-synchronous-standby", "", &["target"]),
];

/// Stand for agents and their machines while findings are compared. No message contains control characters.
const MARKS: [&str; 2] = ["\u{1}", "\u{2}"];

/// Everything that `doctor` shows. The JSON output has the same content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnosis {
    pub findings: Vec<Cause>,
    /// What was not checked, and how to go on.
    pub not_checked: Option<String>,
}

/// A finding, and all agents that report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Cause {
    #[serde(flatten)]
    pub finding: Finding,
    /// As `host/kind`. Empty: `pgcm doctor` found it itself.
    pub by: Vec<String>,
}

impl Diagnosis {
    /// The same codes as those of `pgcm status --check`, and 2 for a wrong configuration.
    pub fn exit(&self) -> Exit {
        let has = |check: &str| {
            let mut findings = self.findings.iter().map(|cause| &cause.finding);
            findings.any(|one| one.check == check && one.severity == Severity::Refuse)
        };
        if has(CONFIGURATION) {
            Exit::Usage
        } else if has(ETCD) {
            Exit::Unreachable
        } else if self.findings.is_empty() {
            Exit::Done
        } else {
            Exit::Refused
        }
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.findings.is_empty() {
            writeln!(f, "nothing found")?;
        }
        for Cause { finding, by } in &self.findings {
            let cost = match finding.severity {
                Severity::Refuse => "prevents failovers",
                Severity::Warn => "warning",
            };
            let mut by = by.join(", ");
            if finding.message.starts_with(&by) {
                by.clear();
            } else {
                by.push_str(": ");
            }
            writeln!(f, "{cost}: {by}{} [{}]", finding.message, finding.check)?;
        }
        self.not_checked.as_ref().map_or(Ok(()), |words| writeln!(f, "not checked: {words}"))
    }
}

/// Each cause once, in the order in which to correct them.
pub(crate) fn causes(found: &[Found]) -> Vec<Cause> {
    let lacks_primary = found.iter().any(|one| one.finding.check == "no-primary");
    let is_explained = |one: &&Found| {
        // No proxy can follow a primary that there is not.
        (lacks_primary && one.by.ends_with("/proxy"))
            || found.iter().any(|other| explains(other, one))
    };
    let mut groups: Vec<(Finding, BTreeSet<&str>)> = Vec::new();
    for one in found.iter().filter(|one| !is_explained(one)) {
        let template = template(one);
        match groups.iter_mut().find(|(known, _)| *known == template) {
            Some((_, by)) => {
                by.insert(&one.by);
            }
            None => groups.push((template, BTreeSet::from([one.by.as_str()]))),
        }
    }
    let mut causes: Vec<Cause> = groups.into_iter().map(|(it, by)| cause(it, &by)).collect();
    causes.sort_by_key(|Cause { finding, .. }| {
        let place = FIRST.iter().position(|check| *check == finding.check);
        (Reverse(finding.severity), place.unwrap_or(FIRST.len()))
    });
    causes
}

/// Whether `other` says the same as `one` in fewer words, or more about its cause.
fn explains(other: &Found, one: &Found) -> bool {
    let (told, more) = (&one.finding, &other.finding);
    let repeats = !more.message.is_empty()
        && more.message.len() < told.message.len()
        && told.message.contains(&more.message);
    let is_detail = |(check, begin, details): &(&str, &str, &[&str])| {
        told.check == *check
            && told.message.starts_with(*begin)
            && details.contains(&more.check.as_str())
    };
    let is_near = one.by == NO_AGENT || host(&one.by) == host(&other.by);
    repeats || misses(told, more, &other.by) || (is_near && DETAILS.iter().any(is_detail))
}

/// Whether `told` says that the agent `by` is missing. `more` says that it is registered, but does not answer.
fn misses(told: &Finding, more: &Finding, by: &str) -> bool {
    let Some((host, kind)) = by.split_once('/') else { return false };
    let begins = [
        format!("{by} is expected "),
        format!("no `pgcm {kind}` of {host} "),
        format!("no `pgcm {kind}` with a PgBouncer "),
    ];
    more.check == "agent-health" && begins.iter().any(|begin| told.message.starts_with(begin))
}

/// The machine of an agent.
fn host(by: &str) -> &str {
    by.split('/').next().unwrap_or(by)
}

/// The finding with marks in place of names, so that all agents with the same problem have the same.
fn template(Found { by, finding, .. }: &Found) -> Finding {
    let [agent, machine] = MARKS;
    let message = finding.message.replace(by, agent).replace(host(by), machine);
    Finding { message, ..finding.clone() }
}

/// Puts the names back into a [`template`].
fn cause(template: Finding, by: &BTreeSet<&str>) -> Cause {
    let list = |names: BTreeSet<&str>| Vec::from_iter(names).join(", ");
    let [agent, machine] = MARKS;
    let message = template.message.replace(agent, &list(by.clone()));
    let hosts: BTreeSet<&str> = by.iter().map(|by| host(by)).collect();
    // As a shell would write several URLs.
    let in_url = if hosts.len() > 1 {
        format!("{{{}}}", list(hosts.clone()).replace(' ', ""))
    } else {
        list(hosts.clone())
    };
    let message = message.replace(&format!("//{machine}"), &format!("//{in_url}"));
    let message = message.replace(machine, &list(hosts));
    let by = by.iter().filter(|by| **by != NO_AGENT).map(|&by| by.to_owned()).collect();
    Cause { finding: Finding { message, ..template }, by }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(by: &str, finding: Finding) -> Found {
        Found { by: by.to_owned(), finding, overridden: false }
    }

    /// The checks that are left, in their order.
    fn checks(found: &[Found]) -> Vec<String> {
        causes(found).into_iter().map(|cause| cause.finding.check).collect()
    }

    #[test]
    fn a_cause_that_several_agents_report_is_one_line_with_all_their_names() {
        let silent = |by: &str| {
            let words = format!("{by} cannot be reached; is {} on?", host(by));
            found(by, Finding::refuse("agent-health", words))
        };
        let all = ["pg01/proxy", "pg01/supervise", "pg02/proxy"].map(silent);
        let diagnosis = Diagnosis { findings: causes(&all), not_checked: None };
        let line = "prevents failovers: pg01/proxy, pg01/supervise, pg02/proxy cannot be reached; is pg01, pg02 on? \
                    [agent-health]\n";
        assert_eq!(diagnosis.to_string(), line);
    }

    #[test]
    fn what_a_more_exact_finding_explains_is_left_out() {
        let health = |by, words: &str| found(by, Finding::warn("health", words));
        let silent = found("pg01/supervise", Finding::refuse("postgres", "pg01: refused; look"));
        let ban = found("pg01/supervise", Finding::refuse("constraints", "cli-ban pins it"));
        for (more, one, expected) in [
            (&silent, health("pg01/supervise", "postgres: refused; see"), "postgres"),
            (&silent, health("pg02/supervise", "postgres: refused; see"), "postgres health"),
            (&silent, health("pg01/proxy", "pgbouncer: paused"), "postgres health"),
            // Reported by the DC, which may be another node.
            (&ban, health("pg02/supervise", "constraints: cli-ban pins it; see"), "constraints"),
        ] {
            assert_eq!(checks(&[one.clone(), more.clone()]).join(" "), expected, "{one:?}");
            assert_eq!(checks(&[more.clone(), one.clone()]).join(" "), expected, "{one:?}");
        }
        let again = [silent.clone(), silent];
        assert_eq!(checks(&again), ["postgres"], "nothing explains itself away");
    }

    #[test]
    fn an_agent_that_does_not_answer_is_not_missing_too() {
        let silent = |by| found(by, Finding::refuse("agent-health", "no answer"));
        let missing = |check, words: &str| found(NO_AGENT, Finding::refuse(check, words));
        let all = [
            silent("pg01/supervise"),
            silent("app01/proxy"),
            missing("agent-missing", "no `pgcm supervise` of pg01 was found; start it"),
            missing("agent-expected", "app01/proxy is expected (failover.expected-agents) but"),
            missing("no-proxy", "no `pgcm proxy` with a PgBouncer was found"),
        ];
        assert_eq!(checks(&all), ["agent-health"]);
        let other = missing("agent-missing", "no `pgcm supervise` of pg02 was found; start it");
        assert_eq!(checks(&[&all[..], &[other]].concat()), ["agent-missing", "agent-health"]);
    }

    #[test]
    fn what_others_need_comes_first_and_proxies_wait_for_a_primary() {
        let all = [
            found(NO_AGENT, Finding::warn("versions", "they differ")),
            found("pg01/supervise", Finding::refuse("archive", "it fails")),
            found("pg01/proxy", Finding::refuse("pgbouncer-follows", "nothing is proven")),
            found(NO_AGENT, Finding::refuse("no-primary", "none is published")),
            found(NO_AGENT, Finding::refuse(CONFIGURATION, "no certificate")),
        ];
        assert_eq!(checks(&all), ["configuration", "no-primary", "archive", "versions"]);
        let has_primary = [&all[..3], &all[4..]].concat();
        let expected = ["configuration", "archive", "pgbouncer-follows", "versions"];
        assert_eq!(checks(&has_primary), expected);
    }

    #[test]
    fn the_exit_code_is_that_of_the_first_thing_to_correct() {
        let exit = |found: &[Finding]| {
            let found: Vec<_> = found.iter().map(|it| self::found(NO_AGENT, it.clone())).collect();
            Diagnosis { findings: causes(&found), not_checked: None }.exit()
        };
        let [expires, other] = [CONFIGURATION, "fencing"].map(|check| Finding::warn(check, "a"));
        let [wrong, silent] = [CONFIGURATION, ETCD].map(|check| Finding::refuse(check, "b"));
        assert_eq!(exit(&[]), Exit::Done);
        assert_eq!(exit(&[other.clone(), expires]), Exit::Refused);
        assert_eq!(exit(&[other.clone(), silent.clone()]), Exit::Unreachable);
        assert_eq!(exit(&[other, silent, wrong]), Exit::Usage);
    }

    #[test]
    fn several_nodes_in_a_url_stay_readable() {
        let silent = |by| {
            found(by, Finding::refuse("patroni", format!("no answer at http://{}:8008", host(by))))
        };
        let merged = causes(&["pg02/supervise", "pg03/supervise"].map(silent));
        assert_eq!(merged[0].finding.message, "no answer at http://{pg02,pg03}:8008");
    }
}
