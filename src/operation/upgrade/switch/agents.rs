//! What the agents say before clients are held.

use std::sync::Arc;

use futures_util::future::join_all;
use pgcm_system::span::millis;
use tokio::time::Instant;

use crate::{
    checks::{
        agents::Roll,
        answers::{bystanders, judge_agent},
        sessions,
        survey::Survey,
    },
    manager::profile,
    model::{
        AgentKind, Check, ClusterView, Found, Login, Operation, Quality, Severity,
        upgrade::PASSIVE_TARGET,
    },
    operation::{agents::discover, pipeline::StepError, upgrade::switch::Switch},
    rpc::{
        agent::{Agent, Candidate, ask},
        convert::all,
        pb,
    },
};

/// What the agents have answered.
pub(super) struct Answered {
    pub agents: Vec<Arc<Agent>>,
    /// The names of all, also of those that did not answer.
    pub asked: Vec<String>,
    /// As whom PgBouncers log in.
    pub logins: Vec<Login>,
}

impl Switch {
    /// Asks the agents of the cluster that clients use. What concerns only a move of its primary is left out.
    pub(super) async fn ask_agents(&self, view: &ClusterView) -> Result<Answered, StepError> {
        let (upgrader, options) = (&self.upgrader, &self.upgrader.options);
        let found =
            discover(&upgrader.store, Operation::Upgrade, &options.endpoints, &upgrader.peers);
        let ((candidates, own), joined) = tokio::try_join!(found, upgrader.store.machines())?;
        upgrader.add(own);
        let registered = Vec::from_iter(candidates.iter().filter_map(|it| it.registration.clone()));
        let one = |candidate: Candidate| {
            let is_proxy =
                candidate.registration.as_ref().is_some_and(|it| it.kind == AgentKind::Proxy);
            let terms = pb::CheckRequest {
                pause_timeout_ms: millis(options.pause_timeout),
                pause_expiry_ms: millis(options.pause_expiry),
                target: if is_proxy && self.to.is_some() {
                    PASSIVE_TARGET.to_owned()
                } else {
                    String::new()
                },
                spared: options.disconnect_sessions.clone(),
                ..pb::CheckRequest::default()
            };
            ask(candidate, Some(terms), 2 * options.health_check_timeout)
        };
        let begun = Instant::now();
        let answers = join_all(candidates.into_iter().map(one)).await;
        let health = || answers.iter().flat_map(|it| &it.health).map(|(it, _)| it);
        let logins = health().flat_map(|it| all::<_, Login>(it.needed_logins.clone())).collect();
        let manager = profile::reported(
            health().flat_map(|it| &it.components).map(|it| &*it.name),
            options.manager,
        );
        let asked = answers.iter().map(|it| it.name.clone()).collect();
        let others = upgrader.store.passive_hosts().await?;
        let apart = bystanders(view, &[&view.primary.name], &answers, &others);

        let mut findings: Vec<Found> = Vec::new();
        let agents =
            answers.into_iter().filter_map(|it| judge_agent(it, &apart, manager, &mut findings));
        let agents = Vec::from_iter(agents.map(Arc::new));
        findings.retain(matters);
        let roll = Roll {
            answered: &agents,
            registered: &registered,
            joined: &joined,
            bystanders: &apart,
        };
        upgrader.add(roll.findings(&options.expected_agents, Some(view)));
        if self.to.is_some() {
            let survey = Survey { view, target: None, agents: &agents, manager };
            upgrader.add(
                survey.findings().into_iter().filter(|it| it.check == Check::PgbouncerSecrets),
            );
            sessions::judge(survey, begun.elapsed(), options.pause_timeout, None, &mut findings);
        }
        for Found { finding, .. } in
            findings.iter_mut().filter(|it| it.finding.check == Check::DirectSessions)
        {
            // After a failover they find the new primary. Here they would meet the fence.
            finding.severity = Severity::Refuse;
            finding.remedy =
                "let them connect through PgBouncer, or continue with --override direct-sessions"
                    .to_owned();
        }
        upgrader.add(findings);
        Ok(Answered { agents, asked, logins })
    }
}

/// A supervise judges a move of the primary. The pause waits for open transactions while other clients work.
fn matters(found: &Found) -> bool {
    use Check as C;
    let check = &found.finding.check;
    let is_of_agent = matches!(
        check,
        C::AgentAddress | C::AgentChecks | C::AgentHealth | C::AgentKind | C::AgentName
    );
    let is_of_clients = *check != C::OpenTransactions && !check.is(Quality::Standing);
    is_of_agent || (is_of_clients && found.kind != Some(AgentKind::Supervise))
}
