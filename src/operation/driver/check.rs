//! Decides whether an operation may begin.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{
    manager::profile::Profile,
    model::{AgentKind, Check, Finding, Primary, Quality, ReportedFinding, Severity},
    operation::driver::{
        observe::Observed,
        pipeline::{StepError, StepErrorKind},
        run::Run,
    },
    rpc::agent::{Agent, supervises},
};

/// The wait before checks that refused are repeated. By then a restarted agent is registered again, a standby that got
/// new settings is connected again, and a slot that was being advanced is free.
pub const MOMENT: Duration = Duration::from_secs(1);
/// How long the checks wait for another standby to become synchronous, which takes seconds, and to be published.
pub const ROLES_SETTLE: Duration = Duration::from_secs(5);
/// How long the checks wait for a PgBouncer: its default of `server_login_retry`, and some logins after it.
pub(super) const LOGIN_RETRY: Duration = Duration::from_secs(20);

/// Whether `found` refuses for something that may be back after a [`MOMENT`].
pub fn is_missing(found: &ReportedFinding) -> bool {
    found.refuses() && found.finding.check.is(Quality::Transient)
}

/// A cluster that passed the checks.
#[derive(Debug, Clone)]
pub struct Checked {
    pub primary: Primary,
    /// The supervise on the primary's node.
    pub supervise: Arc<Agent>,
    /// The node that will be the primary afterwards.
    pub target: String,
    pub is_asynchronous: bool,
    /// Whether a standby besides the target could take over after the move.
    pub has_spare: bool,
    pub manager: &'static dyn Profile,
    pub agents: Vec<Arc<Agent>>,
    /// When the checks had the answers of `agents`. Another agent may have started since.
    pub at: Instant,
}

impl Observed {
    /// The cluster that the steps work on. `None` if a part of it is missing; a finding then refuses.
    pub(super) fn checked(&self) -> Option<Checked> {
        let primary = self.primary.clone()?;
        let supervise = supervises(&self.agents).find(|agent| agent.host == primary.name)?;
        Some(Checked {
            supervise: supervise.clone(),
            primary,
            target: self.target.clone()?,
            is_asynchronous: self.is_asynchronous,
            has_spare: self.successors.iter().any(|it| Some(it) != self.target.as_ref()),
            manager: self.manager?,
            agents: self.agents.clone(),
            at: self.at?,
        })
    }
}

impl Run {
    /// Asks every agent, and asks again while something is missing that may come by itself. A slow agent gets twice the
    /// time for that. Proxies test `proxy_target` instead of the next primary, if there is one.
    ///
    /// # Errors
    /// If the store does not answer.
    pub async fn observe(&self, proxy_target: Option<&str>) -> Result<Observed, StepError> {
        let begun = Instant::now();
        let timed = || async {
            let asked = Instant::now();
            let observed = self.observe_once(proxy_target).await?;
            Ok::<_, StepError>((observed, asked.elapsed() >= self.options.health_check_timeout))
        };
        let (mut observed, mut is_late) = timed().await?;
        // With a `proxy_target`, the first question has had twice the time.
        let is_slow = is_late && proxy_target.is_none() && self.lacks_checks(&observed.findings);
        if is_slow && !std::mem::replace(&mut self.facts.lock().is_slow, true) {
            (observed, is_late) = timed().await.unwrap_or((observed, true));
        }
        // An agent that hangs would cost its limit twice.
        if observed.findings.iter().any(is_missing) && !is_late {
            sleep(MOMENT).await;
            observed = self.observe_once(proxy_target).await?;
        }
        while self.awaits_pgbouncer(&observed.findings) && begun.elapsed() < LOGIN_RETRY {
            sleep(MOMENT).await;
            observed = self.observe_once(proxy_target).await?;
        }
        Ok(observed)
    }

    /// Whether an agent has reported its health, but has not finished its checks.
    fn lacks_checks(&self, findings: &[ReportedFinding]) -> bool {
        findings.iter().any(|it| it.refuses() && it.finding.check == Check::AgentChecks)
            && !self.overrides(&Check::AgentChecks)
    }

    /// The agents that have answered the last checks. `None` if those have found no primary or no target.
    pub fn agents(&self) -> Option<Vec<Arc<Agent>>> {
        Some(self.observed.lock().checked()?.agents)
    }

    /// Whether it is worth waiting for a PgBouncer. The target's own one forgets by itself that its Postgres was down,
    /// and each gets the key to a new secret from the next client.
    fn awaits_pgbouncer(&self, findings: &[ReportedFinding]) -> bool {
        let may_pass = |it: &ReportedFinding| match it.finding.check {
            Check::TargetPgbouncer => true,
            Check::PgbouncerSecrets => it.refuses() && it.kind == Some(AgentKind::Proxy),
            _ => false,
        };
        let is_final =
            |it: &ReportedFinding| it.refuses() && !it.finding.check.is(Quality::Overridable);
        findings.iter().any(|it| may_pass(it) && !self.overrides(&it.finding.check))
            && !findings.iter().any(is_final)
    }

    /// Makes what was `observed` the basis of this attempt. Its findings replace all earlier ones.
    ///
    /// # Errors
    /// `Refused` if a finding prevents the operation.
    pub fn accept(&self, mut observed: Observed) -> Result<(), StepError> {
        let mut findings = std::mem::take(&mut observed.findings);
        self.judge(&mut findings, &observed.agents);
        self.findings.lock().clear();
        self.add(findings);
        let is_complete = observed.checked().is_some();
        *self.observed.lock() = observed;
        if is_complete { self.passed() } else { Err(self.refused()) }
    }

    /// Applies what the options mean for a finding, and what one finding means for another.
    fn judge(&self, findings: &mut Vec<ReportedFinding>, agents: &[Arc<Agent>]) {
        // Each proxy that drains also judges the ports by itself.
        if agents.iter().all(|it| it.drains) {
            findings
                .retain(|it| it.finding.check != Check::Ports || it.kind == Some(AgentKind::Proxy));
        }
        let drain_options = self.drain_options(agents, findings);
        let lacks_slots = findings.iter().any(|found| found.finding.check == Check::LogicalSlots);
        for found in findings {
            let Finding { check, severity, remedy, .. } = &mut found.finding;
            // A proxy reports those on other servers than the primary, and nothing ends them there.
            let may_end =
                self.options.terminate_after.is_some() && found.kind != Some(AgentKind::Proxy);
            if *check == Check::OpenTransactions && may_end {
                (*severity, *remedy) =
                    (Severity::Warn, "pgcm terminates them if they block the pause".to_owned());
            }
            if *check == Check::OpenTransactions
                && found.kind == Some(AgentKind::Proxy)
                && !drain_options.timeout.is_zero()
            {
                (*severity, *remedy) =
                    (Severity::Warn, "pgcm waits for it while other clients work".to_owned());
            }
            if *check == Check::SessionPools
                && *severity == Severity::Warn
                && drain_options.disconnectable.is_empty()
            {
                (*severity, *remedy) =
                    (Severity::Refuse, "first update pgcm on all machines".to_owned());
            }
            // A subscriber that is far behind finds the rest in the copy of its slot.
            if *check == Check::LogicalReplication && !lacks_slots {
                *severity = Severity::Warn;
            }
        }
    }

    /// After the lock was taken: fails unless the primary is still the one that the checks saw `before`.
    pub(super) async fn require_primary(&self, before: &Primary) -> Result<(), StepError> {
        let refused = |reason: String| StepError::new(StepErrorKind::Refused, reason);
        let now = self.read_view().await?.map_err(|finding| refused(finding.to_string()))?.primary;
        if (&now.name, now.address) == (&before.name, before.address) {
            return Ok(());
        }
        Err(refused(format!(
            "the primary changed from {} to {} after the checks; run the command again",
            before.name, now.name
        )))
    }

    /// After the lock was taken: whether an agent has registered since the checks, or a registration refuses now. An
    /// agent that registers later sees the lock, and joins the pause by itself.
    pub(super) async fn has_new_agent(&self) -> Result<bool, StepError> {
        if !self.options.endpoints.is_empty() {
            return Ok(false);
        }
        let new = self.discover_new().await?;
        Ok(!new.findings.is_empty() || !new.candidates.is_empty())
    }
}
