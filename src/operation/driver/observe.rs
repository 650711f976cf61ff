//! One look at the cluster for the checks: asks the store and every agent, and collects their findings.

use std::{sync::Arc, time::Duration};

use pgcm_system::{printable::from_json, span::millis};
use tokio::time::Instant;

use futures_util::StreamExt;

use crate::{
    checks::{
        agents::AgentRoster,
        answers::{bystanders, judge_agent},
        clocks, sessions,
        survey::Survey,
        target,
    },
    manager::profile::{self, Profile},
    model::{
        AgentKind, CLUSTER, Check, ClusterView, Effect, Finding, Format, Login, Machine, Primary,
        ReportedFinding, Stage, machine::WITHOUT_CA, platform,
    },
    operation::{
        agents::{Discovered, discover},
        driver::{pipeline::StepError, run::Run},
    },
    rpc::{
        agent::{Agent, AgentAnswers, Candidate, ask},
        convert::all,
        pb,
    },
    store::readers::Readers,
};

/// What the checks saw. The report shows it, even if they refuse.
#[derive(Debug, Default)]
pub struct Observed {
    pub primary: Option<Primary>,
    /// The node that the checks were made for, and that will be the primary afterwards.
    pub target: Option<String>,
    /// Whether the operator chose that no commit waits for a standby.
    pub is_asynchronous: bool,
    /// The standbys that could take over, now or once they are synchronous.
    pub successors: Vec<String>,
    pub manager: Option<&'static dyn Profile>,
    pub agents: Vec<Arc<Agent>>,
    /// The names of the agents that this attempt does not ask for their health again, also of some that did not answer.
    pub asked: Vec<String>,
    /// When all agents had answered.
    pub at: Option<Instant>,
    pub readers: Readers,
    /// The users and databases with which the PgBouncers log in to Postgres.
    pub logins: Vec<Login>,
    /// The findings that concern this operation.
    pub findings: Vec<ReportedFinding>,
}

/// What the agents are asked for besides their health.
#[derive(Clone, Copy)]
enum Question<'a> {
    Nothing,
    /// The findings of the checks. Proxies test the named target, if there is one, instead of the next primary.
    Findings(Option<&'a str>),
}

impl Run {
    /// Returns the published view, or a finding that says what is wrong with it.
    pub async fn read_view(&self) -> Result<Result<ClusterView, Finding>, StepError> {
        let entry = self.store.get(CLUSTER).await?;
        let Some(entry) = entry else {
            let words =
                format!("no primary is published (/cluster is not in {})", platform::store());
            let remedy = "look at the log of `pgcm supervise` on the Postgres nodes, and start it if it does not run";
            return Ok(Err(Check::NoPrimary.refuse(words, remedy)));
        };
        Ok(from_json(&entry.value).map_err(|error| {
            let is_newer = Format::of(&entry.value).is_newer();
            let remedy =
                if is_newer { "update pgcm on this machine" } else { "supervise will rewrite it" };
            let words = format!("/cluster in {} cannot be read ({error})", platform::store());
            Check::NoPrimary.refuse(words, remedy)
        }))
    }

    /// Finds the primary and the agents that answer, but runs no checks.
    pub async fn find_agents(&self) -> Result<Observed, StepError> {
        Ok(Observed { findings: Vec::new(), ..self.look(Question::Nothing).await? })
    }

    /// Searches for agents again, and leaves out those in [`Observed::asked`].
    pub(super) async fn discover_new(&self) -> Result<Discovered, StepError> {
        let mut found =
            discover(&self.store, self.operation, &self.options.endpoints, &self.peers()).await?;
        let asked = &self.observed.lock().asked;
        found.candidates.retain(|it| !asked.iter().any(|name| name == it.peer.name()));
        Ok(found)
    }

    /// The agents that answer, of those that are not in [`Observed::asked`].
    pub(super) async fn new_agents(&self) -> Result<Vec<Arc<Agent>>, StepError> {
        let (new, manager) = (self.discover_new().await?.candidates, self.checked()?.manager);
        let limit = self.options.health_check_timeout / 2;
        let asked =
            futures_util::future::join_all(new.into_iter().map(|it| ask(it, None, limit))).await;
        self.observed.lock().asked.extend(asked.iter().map(|it| it.name.clone()));
        let agents =
            asked.into_iter().filter_map(|it| judge_agent(it, &[], manager, &mut Vec::new()));
        Ok(agents.map(Arc::new).collect())
    }

    /// Asks every agent once, and keeps the findings that concern this operation.
    pub async fn observe_once(&self, proxy_target: Option<&str>) -> Result<Observed, StepError> {
        let mut observed = self.look(Question::Findings(proxy_target)).await?;
        // All that a proxy reports is about the pause.
        let matters = |it: &ReportedFinding| {
            it.kind == Some(AgentKind::Proxy) || self.operation.needs(&it.finding.check)
        };
        observed.findings.retain(matters);
        for agent in observed.agents.iter().filter(|it| it.is_spared_by(self.operation)) {
            let blocks_pause =
                |check: &Check| matches!(check, Check::OpenTransactions | Check::SessionPools);
            observed
                .findings
                .retain(|it| it.by != agent.peer.name() || !blocks_pause(&it.finding.check));
        }
        Ok(observed)
    }

    /// Reads the store, asks every agent this `question`, and collects all findings.
    async fn look(&self, question: Question<'_>) -> Result<Observed, StepError> {
        let (options, store, peers) = (&self.options, &self.store, self.peers());
        let read = self.read_view().await?;
        let view = read.as_ref().ok();
        let found = discover(store, self.operation, &options.endpoints, &peers);
        let (found, mut joined, passive) =
            tokio::try_join!(found, store.machines(), store.passive_hosts())?;
        Machine::excuse(&mut joined, &passive, view);
        let Discovered { candidates, findings: mut own, readers } = found;
        let registered = Vec::from_iter(candidates.iter().filter_map(|it| it.registration.clone()));
        let named = options.target.as_deref().map(|it| view.map_or(it, |view| view.node(it)));
        let promotes = self.operation.has(Effect::Promotion);
        let target = view.filter(|_| promotes).and_then(|view| target::expected(named, view));
        let begun = Instant::now();
        let asked = self.ask_all(candidates, target.as_deref(), question);
        let (asked, problems, growth) = tokio::join!(asked, store.problems(), store.growth());
        own.extend(growth.into_iter().chain(problems));

        let health = || asked.iter().flat_map(|it| &it.health).map(|(it, _)| it);
        let logins = health().flat_map(|it| all::<_, Login>(it.needed_logins.clone())).collect();
        let components = health().flat_map(|it| &it.components).map(|it| &*it.name);
        let manager = profile::reported(components, options.manager);
        // An operation that cannot refuse would go on without a late agent, so it asks that once more before the pause.
        let is_final = |it: &&AgentAnswers| it.health.is_ok() || !self.operation.is_inevitable();
        let names = asked.iter().filter(is_final).map(|it| it.name.clone()).collect();
        let moving = view.iter().map(|view| &view.primary.name).chain(&target);
        let moving: Vec<&str> = moving.map(String::as_str).collect();
        let apart =
            view.map(|view| bystanders(view, &moving, &asked, &passive)).unwrap_or_default();
        let mut findings: Vec<ReportedFinding> = own.drain(..).map(ReportedFinding::from).collect();
        let agents =
            asked.into_iter().filter_map(|it| judge_agent(it, &apart, manager, &mut findings));
        let mut agents: Vec<_> = agents.map(Arc::new).collect();
        agents.sort_by_key(|agent| (agent.host.clone(), agent.kind));

        let roster = AgentRoster {
            answered: &agents,
            registered: &registered,
            joined: &joined,
            bystanders: &apart,
        };
        own.extend(roster.findings(&options.expected_agents, view));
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
        findings.extend(own.into_iter().map(ReportedFinding::from));
        if let Some(view) = view {
            let survey = Survey { view, target: target.as_deref(), agents: &agents, manager };
            self.compare(survey, begun, &mut findings);
        }
        let primary = view.map(|view| view.primary.clone());
        let successors = view.into_iter().flat_map(ClusterView::possible_successors);
        Ok(Observed {
            target: if promotes { target } else { primary.as_ref().map(|it| it.name.clone()) },
            primary,
            is_asynchronous: view.is_some_and(|view| !view.asynchronous.is_empty()),
            successors: Vec::from_iter(successors.map(str::to_owned)),
            manager: Some(manager),
            agents,
            asked: names,
            at: Some(Instant::now()),
            readers,
            logins,
            findings,
        })
    }

    /// Adds the findings that compare the answers of several agents, which were asked at `asked_at`.
    fn compare(&self, survey: Survey<'_>, asked_at: Instant, findings: &mut Vec<ReportedFinding>) {
        findings.extend(survey.findings().into_iter().map(ReportedFinding::from));
        let drain_timeout = Some(self.drain_timeout(survey.agents)).filter(|it| !it.is_zero());
        sessions::judge(
            survey,
            asked_at.elapsed(),
            self.options.pause_timeout,
            drain_timeout,
            findings,
        );
    }

    /// Asks all `candidates` at once. Returns their answers in the order of their names.
    async fn ask_all(
        &self,
        candidates: Vec<Candidate>,
        target: Option<&str>,
        question: Question<'_>,
    ) -> Vec<AgentAnswers> {
        let calls = candidates.into_iter().map(|candidate| {
            let (request, limit) = self.request_for(&candidate, target, question);
            (candidate.peer.name().to_owned(), ask(candidate, request, limit))
        });
        let mut all: Vec<AgentAnswers> = self.call_all(Stage::Checks, calls).collect().await;
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// What to ask `candidate`, and how long to wait for its answer.
    fn request_for(
        &self,
        candidate: &Candidate,
        target: Option<&str>,
        question: Question<'_>,
    ) -> (Option<pb::CheckRequest>, Duration) {
        let (options, limit) = (&self.options, self.options.health_check_timeout);
        let Question::Findings(proxy_target) = question else { return (None, limit) };
        let is_proxy =
            candidate.registration.as_ref().is_some_and(|it| it.kind == AgentKind::Proxy);
        let request = pb::CheckRequest {
            operation: self.operation.name.to_owned(),
            pause_timeout_ms: millis(options.pause_timeout),
            pause_expiry_ms: millis(options.pause_expiry),
            target: proxy_target.filter(|_| is_proxy).or(target).unwrap_or_default().to_owned(),
            spared: options.disconnect_sessions.clone(),
            ..pb::CheckRequest::default()
        };
        // Twice the time if a proxy must first learn of another target, or if an earlier answer was late.
        let is_slow = proxy_target.is_some() || self.facts.lock().is_slow;
        (Some(request), if is_slow { 2 * limit } else { limit })
    }
}
