//! One look at the cluster for the checks: asks etcd and every agent, and collects their findings.

use std::sync::Arc;

use pgcm_system::{printable::from_json, span::millis};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    checks::{
        agents::Roll,
        answers::{bystanders, judge_agent},
        clocks, sessions,
        survey::Survey,
        target,
    },
    manager::profile::{self, Profile},
    model::{
        Check, ClusterView, Finding, Format, Found, Machine, Operation, Primary, Stage,
        machine::WITHOUT_CA,
    },
    operation::{agents::discover, failover::Failover, pipeline::StepError},
    rpc::{
        agent::{Agent, Asked, Candidate, ask},
        pb,
    },
};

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

impl Failover {
    /// Returns the published view, or a finding that says what is wrong with it.
    pub(super) async fn read_view(&self) -> Result<Result<ClusterView, Finding>, StepError> {
        let entry = self.store.get("/cluster").await.map_err(StepError::unanswered)?;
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

    pub(super) async fn observe(&self) -> Result<Observed, StepError> {
        let options = &self.options;
        let read = self.read_view().await?;
        let view = read.as_ref().ok();
        let found = discover(&self.store, Operation::Failover, &options.endpoints, &self.peers);
        let found = tokio::try_join!(found, self.store.machines(), self.store.passive_hosts());
        let ((candidates, mut own), joined, passive) = found.map_err(StepError::unanswered)?;
        let registered: Vec<_> =
            candidates.iter().filter_map(|it| it.registration.clone()).collect();
        let named = options.target.as_deref().map(|it| view.map_or(it, |view| view.node(it)));
        let target = view.and_then(|view| target::expected(named, view));
        let begun = Instant::now();
        let (asked, members, uncompacted) = tokio::join!(
            self.ask_all(candidates, target.as_deref()),
            self.store.problems(),
            self.store.growth()
        );
        own.extend(uncompacted.into_iter().chain(members));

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
            ..pb::CheckRequest::default()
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
