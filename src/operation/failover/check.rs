//! The checks that run before the failover changes anything.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use crate::{
    manager::profile::{Profile, shared_namespace},
    model::{
        AgentKind, Check, Finding, Found, Operation, Primary, Quality, Severity, change::expected,
    },
    operation::{
        agents::discover,
        failover::{Failover, FailoverOptions, observe::Observed},
        pipeline::{StepError, StepErrorKind},
        progress::Event,
    },
    rpc::agent::{Agent, supervises},
    store::history,
};

/// After this time a restarted agent is registered again, a standby that got new settings is connected again, and a slot
/// that was being advanced is free. Until then, some checks refuse.
pub(super) const MOMENT: Duration = Duration::from_secs(1);
/// A cluster manager needs seconds to make another standby synchronous, and supervise then has to publish that.
pub(in crate::operation) const ROLES_SETTLE: Duration = Duration::from_secs(5);
/// PgBouncer's default of `server_login_retry`, and some logins after it.
pub(super) const LOGIN_RETRY: Duration = Duration::from_secs(20);

/// Whether `found` refuses for something that may be back after a [`MOMENT`].
fn is_missing(found: &Found) -> bool {
    found.refuses() && found.finding.check.is(Quality::Passing)
}

/// Whether one of the `overrides` means this `check`. Scripts still use the names that a finding had before.
fn is_named(check: &Check, overrides: &[String]) -> bool {
    let former = match check {
        Check::DirectSessions => &Check::OpenTransactions,
        Check::TargetPgbouncer => &Check::PgbouncerLogin,
        _ => check,
    };
    overrides.iter().any(|name| name == check.name() || name == former.name())
}

/// The finding of a dry run when the lock is taken. `waits` is how long a real run would wait for the lock.
fn lock_finding(taken: &str, waits: Duration) -> Finding {
    if waits.is_zero() {
        let remedy = "wait until it is free, see `pgcm status`, or use --lock-timeout";
        Check::Lock.refuse(taken, remedy)
    } else {
        Check::Lock.warn(taken, format!("the failover would wait up to {waits:?} for it"))
    }
}

/// A cluster that passed the checks.
#[derive(Debug, Clone)]
pub(super) struct Checked {
    pub primary: Primary,
    /// The supervise on the primary's node.
    pub supervise: Arc<Agent>,
    /// The node that will become the primary.
    pub target: String,
    pub is_asynchronous: bool,
    pub manager: &'static dyn Profile,
    pub agents: Vec<Arc<Agent>>,
    /// When these were all agents.
    pub at: Instant,
}

impl Checked {
    pub(super) fn supervises(&self) -> Vec<Arc<Agent>> {
        supervises(&self.agents).cloned().collect()
    }
}

impl Observed {
    /// Whether the standby that the view calls synchronous has lost that role since.
    fn has_old_successor(&self) -> bool {
        let is_it = |it: &Finding| it.check == Check::Target && it.severity == Severity::Warn;
        self.findings.iter().any(|it| is_it(&it.finding))
    }

    /// Whether it is worth waiting for a PgBouncer. The target's own one forgets by itself that its Postgres was down,
    /// and each gets the key to a new secret from the next client.
    fn awaits_pgbouncer(&self, overrides: &[String]) -> bool {
        let may_pass = |it: &Found| match it.finding.check {
            Check::TargetPgbouncer => true,
            Check::PgbouncerSecrets => it.refuses() && it.kind == Some(AgentKind::Proxy),
            _ => false,
        };
        let is_final = |it: &Found| it.refuses() && !it.finding.check.is(Quality::Overridable);
        self.findings.iter().any(|it| may_pass(it) && !is_named(&it.finding.check, overrides))
            && !self.findings.iter().any(is_final)
    }

    /// Returns the cluster if it passed the checks.
    ///
    /// # Errors
    /// `Refused` if a finding prevents the failover.
    pub(super) fn passed(&self) -> Result<Checked, StepError> {
        let refusing = self.findings.iter().filter(|found| found.refuses());
        let refusing: Vec<String> = refusing
            .map(|found| format!("{} ({})", found.finding.check.name(), found.by))
            .collect();
        // If one of these is missing, a finding refuses.
        let complete = || {
            let primary = self.primary.clone()?;
            let supervise = supervises(&self.agents).find(|agent| agent.host == primary.name)?;
            let (supervise, target) = (supervise.clone(), self.target.clone()?);
            Some(Checked {
                primary,
                supervise,
                target,
                is_asynchronous: self.is_asynchronous,
                manager: self.manager?,
                agents: self.agents.clone(),
                at: Instant::now(),
            })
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
        if self.options.way.is_escort() {
            return self.check().await.map(drop);
        }
        if let Some(finding) = shared_namespace(&self.store).await.map_err(StepError::unanswered)? {
            self.observed.lock().findings.push(finding.into());
            return Err(StepError::new(StepErrorKind::Refused, "refused by namespace (failover)"));
        }
        let (checked, ()) = tokio::join!(self.check_or_plan(), self.read_past());
        let Some(finding) = self.move_time() else { return checked.map(drop) };
        self.observed.lock().findings.push(finding.into());
        checked.and(Err(StepError::new(StepErrorKind::Refused, "refused by move-time (failover)")))
    }

    /// Reads the expected durations from past failovers. The failover also works without them.
    async fn read_past(&self) {
        let limit = self.options.health_check_timeout;
        if let Ok(Ok((_, entries, _))) = timeout(limit, history::read(&self.store)).await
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
                self.observed.lock().findings.push(lock_finding(&taken.reason, waits).into());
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
        if self.options.way.is_escort() {
            observed.findings.clear();
        }
        // An agent that hangs would cost its limit twice.
        let hangs = begun.elapsed() >= self.options.health_check_timeout;
        if observed.findings.iter().any(is_missing) && !hangs {
            sleep(MOMENT).await;
            observed = self.observe().await?;
        }
        while observed.awaits_pgbouncer(&self.options.overrides) && begun.elapsed() < LOGIN_RETRY {
            sleep(MOMENT).await;
            observed = self.observe().await?;
        }
        // A node that is about to stop has no time for this.
        let FailoverOptions { way, target, leaves, .. } = &self.options;
        if way.is_move() && target.is_none() && leaves.is_none() && observed.has_old_successor() {
            observed = timeout(ROLES_SETTLE, self.with_new_successor()).await.unwrap_or(observed);
        }
        if let (Some(node), Some(primary)) = (&self.options.leaves, &observed.primary)
            && *node != primary.name
        {
            let words =
                format!("the primary has left {node} already, and stays on {}", primary.name);
            observed.findings.push(Check::Primary.refuse(words, "").into());
        }
        self.judge(&mut observed.findings, &observed.agents);
        let checked = observed.passed();
        *self.observed.lock() = observed;
        checked
    }

    /// Looks again until the view names the standby that is synchronous now. Making the old one synchronous again would
    /// hold clients longer.
    async fn with_new_successor(&self) -> Observed {
        loop {
            sleep(MOMENT).await;
            if let Ok(observed) = self.observe().await
                && observed.target.is_some()
                && !observed
                    .findings
                    .iter()
                    .any(|it| it.finding.check == Check::Target || is_missing(it))
            {
                return observed;
            }
        }
    }

    /// Applies the operator's overrides, and what one finding means for another.
    fn judge(&self, findings: &mut Vec<Found>, agents: &[Arc<Agent>]) {
        // Each proxy that drains also judges the ports by itself.
        if agents.iter().all(|it| it.drains) {
            findings
                .retain(|it| it.finding.check != Check::Ports || it.kind == Some(AgentKind::Proxy));
        }
        let terms = self.terms(agents, findings);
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
                && !terms.timeout.is_zero()
            {
                (*severity, *remedy) =
                    (Severity::Warn, "pgcm waits for it while other clients work".to_owned());
            }
            if *check == Check::SessionPools
                && *severity == Severity::Warn
                && terms.spared.is_empty()
            {
                (*severity, *remedy) =
                    (Severity::Refuse, "first update pgcm on all machines".to_owned());
            }
            // A subscriber that is far behind finds the rest in the copy of its slot.
            if *check == Check::LogicalReplication && !lacks_slots {
                *severity = Severity::Warn;
            }
            let named = is_named(check, &self.options.overrides);
            if *severity == Severity::Refuse && named && check.is(Quality::Overridable) {
                found.overridden = true;
                self.run.progress.report(&Event::Overridden { found });
            }
        }
    }

    /// After the lock was taken: checks that the primary is still the one that the checks saw.
    pub(super) async fn same_primary(&self, checked: &Checked) -> Result<(), StepError> {
        let now = self
            .read_view()
            .await?
            .map_err(|finding| StepError::new(StepErrorKind::Refused, finding.to_string()))?;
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
        let (now, refusals) = discover(&self.store, Operation::Failover, &[], &self.peers)
            .await
            .map_err(StepError::unanswered)?;
        let known = |name: &str| self.observed.lock().asked.iter().any(|asked| asked == name);
        Ok(!refusals.is_empty() || !now.iter().all(|candidate| known(candidate.peer.name())))
    }
}
