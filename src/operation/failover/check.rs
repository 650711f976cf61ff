//! The checks that run before the failover changes anything.

use std::{sync::Arc, time::Duration};

use pgcm_system::{printable::from_json, span::millis};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    checks::{
        agents::Roll,
        answers::{bystanders, judge_agent},
        clocks, etcd, sessions,
        survey::Survey,
        target,
    },
    etcd::history,
    manager::profile::{self, Profile, shared_namespace},
    model::{
        AgentKind, Check, ClusterView, Finding, Format, Found, Machine, Operation, Primary,
        Quality, Severity, Stage, change::expected, machine::WITHOUT_CA,
    },
    operation::{
        agents::discover,
        failover::{Failover, FailoverOptions},
        pipeline::{StepError, StepErrorKind},
        progress::Event,
    },
    rpc::{
        agent::{Agent, Asked, Candidate, ask, supervises},
        pb,
    },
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

/// What the checks saw. The report shows it, even if they refuse.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub primary: Option<Primary>,
    /// The node that the checks were made for, and that will become the primary.
    pub target: Option<String>,
    /// The operator chose that no commit waits for a standby.
    pub is_asynchronous: bool,
    pub manager: Option<&'static dyn Profile>,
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

    /// Whether it is worth waiting for the target's own PgBouncer.
    fn awaits_pgbouncer(&self, overrides: &[String]) -> bool {
        let is_it = |it: &Found| it.finding.check == Check::TargetPgbouncer;
        let is_final = |it: &Found| it.refuses() && !it.finding.check.is(Quality::Overridable);
        self.findings.iter().any(is_it)
            && !self.findings.iter().any(is_final)
            && !is_named(&Check::TargetPgbouncer, overrides)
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
        if let Some(finding) = shared_namespace(&self.etcd).await.map_err(StepError::unanswered)? {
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
        // It forgets by itself that its Postgres was down.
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

    /// Returns the published view, or a finding that says what is wrong with it.
    pub(super) async fn read_view(&self) -> Result<Result<ClusterView, Finding>, StepError> {
        let entry = self.etcd.get("/cluster").await.map_err(StepError::unanswered)?;
        let Some(entry) = entry else {
            let words = "no primary is published (/cluster is not in etcd)";
            let remedy = "look at the log of `pgcm supervise` on the Postgres nodes, and start it if it does not run";
            return Ok(Err(Check::NoPrimary.refuse(words, remedy)));
        };
        Ok(from_json(&entry.value).map_err(|error| {
            let is_newer = Format::of(&entry.value).is_newer();
            let remedy =
                if is_newer { "update pgcm on this machine" } else { "supervise will rewrite it" };
            let words = format!("/cluster in etcd cannot be read ({error})");
            Check::NoPrimary.refuse(words, remedy)
        }))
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
        let (now, refusals) = discover(&self.etcd, Operation::Failover, &[], &self.peers)
            .await
            .map_err(StepError::unanswered)?;
        let known = |name: &str| self.observed.lock().asked.iter().any(|asked| asked == name);
        Ok(!refusals.is_empty() || !now.iter().all(|candidate| known(candidate.peer.name())))
    }

    async fn observe(&self) -> Result<Observed, StepError> {
        let options = &self.options;
        let read = self.read_view().await?;
        let view = read.as_ref().ok();
        let found = discover(&self.etcd, Operation::Failover, &options.endpoints, &self.peers);
        let found = tokio::try_join!(found, self.etcd.machines(), self.etcd.passive_hosts());
        let ((candidates, mut own), joined, passive) = found.map_err(StepError::unanswered)?;
        let registered: Vec<_> =
            candidates.iter().filter_map(|it| it.registration.clone()).collect();
        let named = options.target.as_deref().map(|it| view.map_or(it, |view| view.node(it)));
        let target = view.and_then(|view| target::expected(named, view));
        let begun = Instant::now();
        let (asked, members, uncompacted) = tokio::join!(
            self.ask_all(candidates, target.as_deref()),
            self.etcd.problems(),
            etcd::compaction(&self.etcd)
        );
        own.extend(uncompacted.into_iter().chain(members.iter().map(etcd::of_member)));

        let components = asked.iter().flat_map(|it| &it.health).flat_map(|(it, _)| &it.components);
        let manager = profile::reported(components.map(|it| &*it.name), options.manager);
        let names = asked.iter().map(|asked| asked.name.clone()).collect();
        let moving = view.iter().map(|view| &view.primary.name).chain(&target);
        let moving: Vec<&str> = moving.map(String::as_str).collect();
        let apart =
            view.map(|view| bystanders(view, &moving, &asked, &passive)).unwrap_or_default();
        let mut findings: Vec<Found> = own.drain(..).map(Found::from).collect();
        let agents =
            asked.into_iter().filter_map(|it| judge_agent(it, &apart, manager, &mut findings));
        let mut agents: Vec<_> = agents.map(Arc::new).collect();
        agents.sort_by_key(|agent| (agent.host.clone(), agent.kind));

        let roll = Roll {
            answered: &agents,
            registered: &registered,
            joined: &joined,
            bystanders: &apart,
        };
        own.extend(roll.findings(&options.expected_agents, view));
        own.extend(Machine::lack_signer(&joined).then(|| Check::Certificate.warn(WITHOUT_CA, "")));
        own.extend(clocks::finding(
            &agents,
            manager,
            options.constraint_lifetime,
            options.move_timeout,
        ));
        own.extend(
            read.as_ref().map_or_else(|it| Some(it.clone()), |view| target::published(named, view)),
        );
        findings.extend(own.into_iter().map(Found::from));
        if let Some(view) = view {
            let survey = Survey { view, target: target.as_deref(), agents: &agents, manager };
            findings.extend(survey.findings().into_iter().map(Found::from));
            let patience = Some(self.drain_timeout(&agents)).filter(|it| !it.is_zero());
            sessions::judge(
                survey,
                begun.elapsed(),
                options.pause_timeout,
                patience,
                &mut findings,
            );
        }
        let primary = view.map(|view| view.primary.clone());
        let stays = primary.as_ref().filter(|_| !options.way.is_move()).map(|it| it.name.clone());
        let target = stays.or(target);
        let is_asynchronous = view.is_some_and(|view| !view.asynchronous.is_empty());
        let (manager, asked) = (Some(manager), names);
        Ok(Observed { primary, target, is_asynchronous, manager, agents, asked, findings })
    }

    async fn ask_all(&self, candidates: Vec<Candidate>, target: Option<&str>) -> Vec<Asked> {
        let limit = self.options.health_check_timeout;
        let terms = pb::CheckRequest {
            pause_timeout_ms: millis(self.options.pause_timeout),
            pause_expiry_ms: millis(self.options.pause_expiry),
            target: target.unwrap_or_default().to_owned(),
            spared: self.options.disconnect_sessions.clone(),
        };
        let mut awaited: Vec<String> =
            candidates.iter().map(|candidate| candidate.peer.name().to_owned()).collect();
        let mut set = JoinSet::new();
        for candidate in candidates {
            set.spawn(ask(
                candidate,
                Some(terms.clone()).filter(|_| !self.options.way.is_escort()),
                limit,
            ));
        }
        let mut all = Vec::new();
        self.run.awaiting(Stage::Checks, &awaited);
        while let Some(asked) = set.join_next().await {
            if let Ok(asked) = asked {
                awaited.retain(|name| *name != asked.name);
                self.run.awaiting(Stage::Checks, &awaited);
                all.push(asked);
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }
}
