//! The checks that run before the failover changes anything.

use std::{sync::Arc, time::Duration};

use pgcm_system::{printable::from_json, span::millis};
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    checks::{cluster, compaction, namespace, sessions},
    etcd::{history, problem::MemberProblem},
    model::{
        attempt::Operation,
        change::expected,
        cluster::{ClusterView, Primary},
        finding::{Finding, OVERRIDABLE, Severity, UNCHECKED},
        format::Format,
    },
    operation::{
        agents::{self, Agent, Candidate, supervises},
        failover::{
            Failover, FailoverOptions,
            answers::{Asked, ask, bystanders, judge_agent},
        },
        pipeline::{StepError, StepErrorKind},
        progress::Event,
    },
    rpc::pb,
};

/// The checks whose refusal can go away by itself.
pub const OPEN_TRANSACTIONS: &str = "open-transactions";
pub const DIRECT_SESSIONS: &str = "direct-sessions";

/// After this time a restarted agent is registered again, a standby that got new settings is connected again, and a slot
/// that was being advanced is free. Until then, these checks refuse.
pub(super) const MOMENT: Duration = Duration::from_secs(1);
const PASSING: [&str; 7] = [
    "logical-slots",
    "agent-expected",
    "agent-missing",
    "no-proxy",
    "proxy-missing",
    "no-synchronous-standby",
    "target",
];

/// A finding, and who reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Found {
    /// `host/kind`, or `failover` for a finding about all agents together.
    pub by: String,
    #[serde(flatten)]
    pub finding: Finding,
    /// The check refuses, but the operator overrode it by name.
    pub overridden: bool,
}

impl Found {
    /// Whether this finding prevents the failover.
    pub fn refuses(&self) -> bool {
        self.finding.severity == Severity::Refuse && !self.overridden
    }
}

pub(crate) fn found(by: &str, finding: Finding) -> Found {
    Found { by: by.to_owned(), finding, overridden: false }
}

/// The finding of a dry run when the lock is taken. `waits` is how long a real run would wait for the lock.
fn lock_finding(taken: &str, waits: Duration) -> Finding {
    if waits.is_zero() {
        let remedy = "wait until it is free, see `pgcm status`, or use --lock-timeout";
        Finding::refuse("lock", format!("{taken}; {remedy}"))
    } else {
        Finding::warn("lock", format!("{taken}; the failover would wait up to {waits:?} for it"))
    }
}

/// What the checks saw. The report shows it, even if they refuse.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub primary: Option<Primary>,
    /// The node that the checks were made for, and that will become the primary.
    pub target: Option<String>,
    pub agents: Vec<Arc<Agent>>,
    /// The names of all agents that were asked, also if they did not answer.
    pub asked: Vec<String>,
    pub findings: Vec<Found>,
}

/// A cluster that passed the checks.
#[derive(Debug, Clone)]
pub(super) struct Checked {
    pub primary: Primary,
    /// The supervise on the primary's node.
    pub supervise: Arc<Agent>,
    /// The node that will become the primary.
    pub target: String,
    pub agents: Vec<Arc<Agent>>,
}

impl Observed {
    /// Returns the cluster if it passed the checks.
    ///
    /// # Errors
    /// `Refused` if a finding prevents the failover.
    pub(super) fn passed(&self) -> Result<Checked, StepError> {
        let refusing = self.findings.iter().filter(|found| found.refuses());
        let refusing: Vec<String> =
            refusing.map(|found| format!("{} ({})", found.finding.check, found.by)).collect();
        // If one of these is missing, a finding refuses.
        let complete = || {
            let primary = self.primary.clone()?;
            let supervise = supervises(&self.agents).find(|agent| agent.host == primary.name)?;
            let (supervise, target) = (supervise.clone(), self.target.clone()?);
            Some(Checked { primary, supervise, target, agents: self.agents.clone() })
        };
        complete().filter(|_| refusing.is_empty()).ok_or_else(|| {
            let reason = format!("refused by {}", refusing.join(", "));
            StepError::new(StepErrorKind::Refused, reason)
        })
    }
}

impl Failover {
    /// Runs the checks as the first step.
    ///
    /// If the lock is taken and `lock-timeout` is 0, this fails before any agent is asked. A dry run still
    /// asks the agents, and then ends like a real run.
    pub(super) async fn first_check(&self) -> Result<(), StepError> {
        if let Some(finding) =
            namespace::finding(&self.etcd).await.map_err(StepError::unanswered)?
        {
            self.observed().findings.push(found("failover", finding));
            return Err(StepError::new(StepErrorKind::Refused, "refused by namespace (failover)"));
        }
        let (checked, ()) = tokio::join!(self.check_or_plan(), self.read_past());
        let Some(finding) = self.move_time() else { return checked.map(drop) };
        self.observed().findings.push(found("failover", finding));
        checked.and(Err(StepError::new(StepErrorKind::Refused, "refused by move-time (failover)")))
    }

    /// Reads the expected durations from past failovers. The failover also works without them.
    async fn read_past(&self) {
        let limit = self.options.health_check_timeout;
        if let Ok(Ok((_, entries, _))) = timeout(limit, history::read(&self.etcd)).await
            && let Some(past) = expected(&entries)
        {
            self.past.get_or_init(|| past);
        }
    }

    async fn check_or_plan(&self) -> Result<Checked, StepError> {
        let waits = self.options.lock_timeout;
        if self.options.dry_run {
            let taken = self.lock_is_free().await;
            let checked = self.check().await;
            let Err(taken) = taken else { return checked };
            if taken.kind == StepErrorKind::Locked {
                self.observed()
                    .findings
                    .push(found("failover", lock_finding(&taken.reason, waits)));
            }
            return if waits.is_zero() { Err(taken) } else { checked };
        }
        if waits.is_zero() {
            self.lock_is_free().await?;
        }
        let checked = self.check().await;
        if waits.is_zero() && checked.is_err() {
            // What was found may be the work of another failover that has begun since.
            self.lock_is_free().await?;
        }
        checked
    }

    /// Asks every agent and judges the answers.
    ///
    /// # Errors
    /// `Unanswered` if etcd does not answer, `Refused` if a finding prevents the failover.
    pub(super) async fn check(&self) -> Result<Checked, StepError> {
        let begun = Instant::now();
        let mut observed = self.observe().await?;
        let is_missing =
            |found: &Found| found.refuses() && PASSING.contains(&found.finding.check.as_str());
        // An agent that hangs would cost its limit twice.
        let hangs = begun.elapsed() >= self.options.health_check_timeout;
        if observed.findings.iter().any(is_missing) && !hangs {
            sleep(MOMENT).await;
            observed = self.observe().await?;
        }
        self.judge(&mut observed.findings);
        let checked = observed.passed();
        *self.observed() = observed;
        checked
    }

    /// Applies the operator's overrides, and what one finding means for another.
    fn judge(&self, findings: &mut [Found]) {
        let lacks_slots = findings.iter().any(|found| found.finding.check == "logical-slots");
        for found in findings {
            let Finding { check, severity, .. } = &mut found.finding;
            // A proxy reports those on other servers than the primary, and nothing ends them there.
            let may_end = self.options.terminate_after.is_some() && !found.by.ends_with("/proxy");
            // A subscriber that is far behind finds the rest in the copy of its slot.
            let is_kept = *check == "logical-replication" && !lacks_slots;
            if (*check == OPEN_TRANSACTIONS && may_end) || is_kept {
                *severity = Severity::Warn;
            }
            // Earlier versions counted direct sessions as open transactions.
            let is_it = |name: &String| {
                name == check || (name == OPEN_TRANSACTIONS && check == DIRECT_SESSIONS)
            };
            let named = self.options.overrides.iter().any(is_it);
            if *severity == Severity::Refuse && named && OVERRIDABLE.contains(&check.as_str()) {
                found.overridden = true;
                self.progress.report(&Event::Overridden { found });
            }
        }
    }

    /// Returns the published view, or a finding that says what is wrong with it.
    pub(super) async fn read_view(&self) -> Result<Result<ClusterView, Finding>, StepError> {
        let entry = self.etcd.get("/cluster").await.map_err(StepError::unanswered)?;
        let Some(entry) = entry else {
            let words = "no primary is published (/cluster is not in etcd); look at the log of \
                         `pgcm supervise` on the Postgres nodes, and start it if it does not run";
            return Ok(Err(Finding::refuse("no-primary", words)));
        };
        Ok(from_json(&entry.value).map_err(|error| {
            let is_newer = Format::of(&entry.value).is_newer();
            let remedy =
                if is_newer { "update pgcm on this machine" } else { "supervise will rewrite it" };
            let words = format!("/cluster in etcd cannot be read ({error}); {remedy}");
            Finding::refuse("no-primary", words)
        }))
    }

    /// After the lock was taken: checks that the primary is still the one that the checks saw.
    pub(super) async fn same_primary(&self, checked: &Checked) -> Result<(), StepError> {
        let now = self
            .read_view()
            .await?
            .map_err(|finding| StepError::new(StepErrorKind::Refused, finding.message))?;
        let before = &checked.primary;
        if (&now.primary.name, now.primary.address) == (&before.name, before.address) {
            return Ok(());
        }
        let reason = format!(
            "the primary changed from {} to {} after the checks; run pgcm failover again",
            before.name, now.primary.name
        );
        Err(StepError::new(StepErrorKind::Refused, reason))
    }

    /// After the lock was taken: whether an agent has registered since the checks, or a registration refuses now. An
    /// agent that registers later sees the lock, and joins the pause by itself.
    pub(super) async fn has_new_agent(&self) -> Result<bool, StepError> {
        if !self.options.endpoints.is_empty() {
            return Ok(false);
        }
        let (now, refusals) = agents::discover(&self.etcd, Operation::Failover, &[], &self.peers)
            .await
            .map_err(StepError::unanswered)?;
        let known = |name: &str| self.observed().asked.iter().any(|asked| asked == name);
        Ok(!refusals.is_empty() || !now.iter().all(|candidate| known(candidate.peer.name())))
    }

    async fn observe(&self) -> Result<Observed, StepError> {
        let view = self.read_view().await?;
        let (candidates, refusals) =
            agents::discover(&self.etcd, Operation::Failover, &self.options.endpoints, &self.peers)
                .await
                .map_err(StepError::unanswered)?;
        let mut findings: Vec<Found> =
            refusals.into_iter().map(|finding| found("failover", finding)).collect();
        let named = self
            .options
            .target
            .as_deref()
            .map(|it| view.as_ref().map_or(it, |view| view.node(it)).to_owned());
        let options = FailoverOptions { target: named, ..self.options.clone() };
        let target = view.as_ref().ok().and_then(|view| cluster::expected(&options, view));
        let begun = Instant::now();
        let (asked, etcd, uncompacted) = tokio::join!(
            self.ask_all(candidates, target.as_deref()),
            self.etcd.problems(),
            compaction::finding(&self.etcd)
        );
        findings.extend(uncompacted.map(|finding| found("failover", finding)));
        findings.extend(etcd.iter().map(|problem| found("failover", of_etcd(problem))));
        let names: Vec<String> = asked.iter().map(|asked| asked.name.clone()).collect();
        let moving = view.iter().map(|view| &view.primary.name).chain(&target);
        let moving: Vec<&str> = moving.map(String::as_str).collect();
        let apart = view.as_ref().map(|view| bystanders(view, &moving, &asked)).unwrap_or_default();
        let mut agents = Vec::new();
        for asked in asked {
            agents.extend(judge_agent(asked, &apart, &mut findings).map(Arc::new));
        }
        agents.sort_by_key(|agent| (agent.host.clone(), agent.kind));
        let together = cluster::judge(&options, view.as_ref(), &agents, &names, &apart);
        findings.extend(together.into_iter().map(|finding| found("failover", finding)));
        if let Ok(view) = &view {
            let times = (begun.elapsed(), options.pause_timeout);
            sessions::judge(view, target.as_deref(), &agents, times, &mut findings);
        }
        let primary = view.ok().map(|view| view.primary);
        Ok(Observed { primary, target, agents, asked: names, findings })
    }

    async fn ask_all(&self, candidates: Vec<Candidate>, target: Option<&str>) -> Vec<Asked> {
        let limit = self.options.health_check_timeout;
        let terms = pb::CheckRequest {
            pause_timeout_ms: millis(self.options.pause_timeout),
            pause_expiry_ms: millis(self.options.pause_expiry),
            target: target.unwrap_or_default().to_owned(),
        };
        let mut awaited: Vec<String> =
            candidates.iter().map(|candidate| candidate.peer.name().to_owned()).collect();
        let mut set = JoinSet::new();
        for candidate in candidates {
            set.spawn(ask(candidate, terms.clone(), limit));
        }
        let mut all = Vec::new();
        self.awaiting("checks", &awaited);
        while let Some(asked) = set.join_next().await {
            if let Ok(asked) = asked {
                awaited.retain(|name| *name != asked.name);
                self.awaiting("checks", &awaited);
                all.push(asked);
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }
}

fn of_etcd(problem: &MemberProblem) -> Finding {
    let words = problem.to_string();
    match problem {
        // The lock cannot be taken, so the failover would fail in any case.
        MemberProblem::Full => Finding::refuse("etcd-space", words),
        MemberProblem::Space { .. } => Finding::warn("etcd-space", words),
        MemberProblem::Unchecked => Finding::warn(UNCHECKED, words),
        MemberProblem::Silent { .. } | MemberProblem::Corrupt => {
            Finding::warn("etcd-members", words)
        }
    }
}
