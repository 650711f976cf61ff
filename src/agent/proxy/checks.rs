//! The checks of `pgcm proxy` before a planned failover, and its health.

use std::{path::PathBuf, sync::Arc, time::Duration};

use pgcm_system::{error::chain, files::FileError};
use tokio::{sync::watch, time::timeout};

use crate::{
    agent::{
        checks::Checks,
        pause::PauseStatus,
        proxy::{
            ProxyState,
            destinations::Destinations,
            logins::{Refused, untested},
        },
    },
    checks::{
        MoveParameters, clients, floating, following, load_balancer, logins, pgbouncer, resources,
    },
    model::{
        Admission, Check, Component, Finding, Health, Inventory, OUTAGE, Route, Severity,
        StoreKind, Verdict, finding::joined, rollout::UPGRADE_TARGET, upgrade::PASSIVE_TARGET,
    },
    pgbouncer::{Console, all, files::Files, secrets},
};

/// After its start, pgcm first tests PgBouncer's files. The checks wait this long for the result.
const FIRST_TEST: Duration = Duration::from_secs(2);

/// Checks the PgBouncers of this machine and the render loop. Cheap to clone.
#[derive(Clone)]
pub struct ProxyChecks {
    /// The name of this machine.
    pub node: String,
    pub consoles: Vec<Console>,
    /// The path of PgBouncer's rendered configuration file.
    pub file: PathBuf,
    pub proxy: watch::Receiver<ProxyState>,
    pub pauser: watch::Receiver<PauseStatus>,
    pub destinations: watch::Receiver<Arc<Destinations>>,
    pub logins: watch::Receiver<Refused>,
    pub keys: secrets::Keys,
}

impl ProxyChecks {
    /// Whether it is harmless that the database `name` is paused: it never moves, or pgcm itself holds it.
    fn may_be_paused(&self, name: &str) -> bool {
        self.destinations.borrow().placement.stays(name)
            || self.pauser.borrow().databases.iter().any(|it| it == name)
    }

    /// Whether all clients are at standbys. The PgBouncer of a node never counts, because a load balancer sends it writers
    /// after a promotion.
    async fn has_only_readers(&self) -> bool {
        let ProxyState { address, proven, .. } = *self.proxy.borrow();
        let known = self.destinations.borrow().clone();
        let is_current =
            proven && known.nodes.first().is_some_and(|it| Some(it.address) == address);
        if !is_current || known.nodes.iter().any(|it| it.node == self.node) {
            return false;
        }
        let seen = all::each(&self.consoles, |console| async move {
            let session = console.connect().await?;
            Ok((session.file().await?, session.blockers().await?))
        });
        seen.await.into_iter().all(|seen| {
            let Ok((Some(file), used)) = seen else { return false };
            // A transaction stays at a standby that is promoted.
            used.iter().all(|it| it.server != address)
                && Files::of(&file, &[].into())
                    .is_some_and(|it| known.are_all_standbys(&it, &self.node))
        })
    }

    /// Where the PgBouncers themselves say that their databases are.
    async fn routes(&self) -> Vec<Route> {
        let shown = all::databases(&self.consoles).await.into_iter();
        Route::group(
            shown.map(|it| {
                (it.name, it.host.unwrap_or_default(), it.port.parse().unwrap_or_default())
            }),
        )
    }

    /// The salts of the SCRAM secrets that PgBouncer has for its users. `None` if its console does not answer.
    async fn secrets(&self) -> Option<Result<Vec<String>, FileError>> {
        let session = self.consoles.first()?.connect().await.ok()?;
        secrets::in_use(&session).await
    }
}

#[tonic::async_trait]
impl Checks for ProxyChecks {
    /// What prevents a planned failover; empty if nothing does. Takes no longer than the limits of the consoles and of
    /// the login tests or, after a start, two seconds.
    async fn findings(&self, terms: &MoveParameters) -> Vec<Finding> {
        if terms.target.as_deref() == Some(UPGRADE_TARGET) {
            return Vec::from_iter(self.destinations.borrow().fixed(&self.node));
        }
        let is_for_upgrade = terms.target.as_deref() == Some(PASSIVE_TARGET);
        if is_for_upgrade {
            // That cluster may have been published since the last poll.
            let _ = timeout(
                2 * FIRST_TEST,
                self.destinations.clone().wait_for(|it| it.passive.is_some()),
            )
            .await;
        }
        let destinations = self.destinations.borrow().clone();
        let mut findings = Vec::from_iter(match is_for_upgrade {
            true => destinations.fenced(&self.node),
            false => following::left_behind(&destinations.placement.left_behind),
        });
        findings.extend(terms.target.as_deref().and_then(|target| destinations.kept_port(target)));
        // The node whose login has just been tried.
        let mut tried = None;
        let mut refused = self.logins.borrow().clone();
        if !self.consoles.is_empty() {
            let ours = self.pauser.borrow().paused;
            let target = terms.target.as_deref().unwrap_or_default();
            let (pooled, still_refused, without_keys, seen, state, of_clients) = tokio::join!(
                destinations.pooled_login(&self.consoles[0], target, terms.answer_within),
                destinations.still_refused(&self.consoles[0], refused, terms.answer_within),
                self.keys.outdated(),
                pgbouncer::look(&self.consoles),
                settled(self.proxy.clone()),
                clients::findings(&self.consoles, |name| self.may_be_paused(name))
            );
            refused = still_refused;
            findings.extend(of_clients);
            findings.extend(load_balancer::findings(&self.consoles));
            if let Some(own) = destinations.nodes.first().filter(|it| it.node == self.node) {
                findings.extend(floating::findings(own.address, own.port, &self.consoles).await);
            }
            findings.extend(logins::without_keys(&self.node, &without_keys));
            findings.extend(pgbouncer::findings(&seen, terms, ours).await);
            findings.extend(pgbouncer::user_limits(&seen, &self.file, terms));
            findings.extend(pgbouncer::long_queries(&seen, state.address, terms.pause_timeout));
            findings.extend(following::unproven(state.proven, state.trouble()));
            if is_for_upgrade {
                findings.extend(destinations.passive_login(&self.consoles[0]).await);
            } else if let Some(found) = pooled {
                tried = found.is_ok().then_some(target);
                findings.extend(found.unwrap_or_else(Some));
            }
        }
        findings.extend(following::edits(&self.proxy.borrow().edits));
        // A primary that PgBouncer cannot log in to is part of the health.
        findings.extend(refused.untested.iter().map(untested));
        findings.extend(refused.by_standbys().filter(|(node, _)| tried != Some(node)).map(
            |(node, words)| {
                Check::PgbouncerLogin.refuse_if(terms.target.as_deref() == Some(node), words, "")
            },
        ));
        findings
    }

    /// PgBouncer's connections, their limit and its SCRAM salts, which the checks compare with other agents.
    async fn inventory(&self, _: &MoveParameters) -> Inventory {
        let (secrets, connections) =
            tokio::join!(self.secrets(), pgbouncer::connections(&self.consoles));
        let mut all = Inventory { connections, ..Inventory::default() };
        let destinations = self.destinations.borrow().clone();
        for console in &self.consoles {
            let follows = |name: &str, host: &str| {
                destinations.placement.follows(name)
                    && !destinations.is_for_readers(host, &self.node)
            };
            let limit = async { console.connect().await?.connection_limit(follows).await };
            // The findings say why a console does not answer.
            all.connection_limit += limit.await.unwrap_or(0);
            let pools = async { console.connect().await?.pools().await }.await.unwrap_or_default();
            all.costs.pools += pools.iter().filter(|it| it.has_clients()).count() as u64;
        }
        match secrets {
            Some(Ok(secrets)) => all.secrets = secrets,
            Some(Err(error)) => {
                let words = format!("whether PgBouncer has old passwords: {}", chain(&error));
                all.gaps.push(Finding::unchecked(words));
            }
            // The findings say why the console does not answer.
            None => {}
        }
        all
    }

    /// One verdict for each of `pgbouncer`, `resources`, `etcd` and `templates`, the files that PgBouncer does not need.
    async fn health(&self) -> Health {
        let (routes, only_readers, mut pgbouncer, of_clients) = tokio::join!(
            self.routes(),
            self.has_only_readers(),
            pgbouncer::health(&self.consoles),
            clients::findings(&self.consoles, |name| self.may_be_paused(name))
        );
        let (scarce, mut stopped): (Vec<_>, Vec<_>) =
            of_clients.into_iter().partition(|found| found.check == Check::Resources);
        // A database can be disabled for good.
        stopped.retain(|found| found.severity == Severity::Refuse);
        let state = self.proxy.borrow().clone();
        let parts = [state.pgbouncer, state.render, state.forgotten];
        let trouble = parts.into_iter().flatten().next();
        if pgbouncer.verdict == Verdict::Healthy {
            if let Some(refusal) = self.logins.borrow().by_primary(&self.destinations.borrow()) {
                pgbouncer = Component::new("pgbouncer", Verdict::Failed, refusal);
            } else if let Some(trouble) = trouble {
                let verdict = if state.proven { Verdict::Degraded } else { Verdict::Failed };
                pgbouncer = Component::new("pgbouncer", verdict, trouble);
            } else if let Some(words) = joined(stopped) {
                pgbouncer = Component::new("pgbouncer", Verdict::Degraded, words);
            }
        }
        let name = StoreKind::for_hints().section();
        let etcd = match (state.etcd, state.found) {
            (Some(trouble), found) => {
                let result =
                    found.unwrap_or_else(|| "the last configuration stays in use".to_owned());
                Component::new(name, Verdict::Failed, format!("{trouble}; {result}"))
            }
            (None, found) => Component::of(name, found.or(state.value), "answers"),
        };
        // They must never prevent a failover, so this is not a failure.
        let trouble = state.additional.or(state.install_error);
        let templates = Component::of("templates", trouble, "no problem is known");
        let mut components = vec![pgbouncer, resources::component(scarce), etcd, templates];
        if self.pauser.borrow().in_outage {
            let words = "the primary is gone or has no cluster manager, so its clients wait, at most for the time in \
                proxy.hold-without-primary";
            components.push(Component::new(OUTAGE, Verdict::Degraded, words));
        }
        let admission =
            Admission { needed: self.logins.borrow().needed.clone(), barred: Vec::new() };
        Health { components, admission, only_readers, routes, ..Health::default() }
    }
}

/// The state of the render loop, once it is known whether PgBouncer follows.
async fn settled(mut proxy: watch::Receiver<ProxyState>) -> ProxyState {
    let is_known = |state: &ProxyState| state.proven || state.trouble().is_some();
    let _ = timeout(FIRST_TEST, proxy.wait_for(is_known)).await;
    proxy.borrow().clone()
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use pgcm_testing::Says;
    use tokio::time::Instant;

    use super::*;

    fn following(state: &ProxyState) -> Option<Finding> {
        following::unproven(state.proven, state.trouble())
    }

    #[test]
    fn only_a_proven_proxy_without_trouble_may_be_paused() {
        let good = ProxyState { proven: true, ready: true, ..ProxyState::default() };
        assert_eq!(following(&good), None);
        assert!(following(&ProxyState::default()).is_some());
        let bad = ProxyState { etcd: Some("no etcd member answered".into()), ..good };
        let finding = following(&bad).expect("a finding");
        assert!(finding.to_string().says("no etcd member answered"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_proxy_that_was_just_started_is_given_time_to_test_its_files() {
        let (sender, proxy) = watch::channel(ProxyState::default());
        let good = ProxyState { proven: true, ..ProxyState::default() };
        let (state, _) = tokio::join!(settled(proxy), async { sender.send_replace(good) });
        assert_eq!(following(&state), None);
    }

    /// `pgcm failover` waits only a few seconds for all checks.
    #[tokio::test(start_paused = true)]
    async fn a_pgbouncer_that_hangs_costs_its_limit_once() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let socket = dir.path().join("socket");
        let _hangs = UnixListener::bind(&socket).expect("bound");
        // All waits have this limit, so two that follow each other take twice as long.
        let limit = FIRST_TEST;
        // As after a start, when nothing is known about the files yet.
        let proxy = watch::Sender::new(ProxyState::default());
        let checks = ProxyChecks {
            node: String::new(),
            consoles: vec![Console::new(socket, String::new(), limit)],
            file: PathBuf::new(),
            proxy: proxy.subscribe(),
            pauser: watch::channel(PauseStatus::default()).1,
            destinations: watch::channel(Arc::default()).1,
            logins: watch::channel(Refused::default()).1,
            keys: secrets::Keys::default(),
        };
        let terms = MoveParameters {
            operation: String::new(),
            disconnectable: Vec::new(),
            answer_within: None,
            pause_timeout: limit,
            pause_expiry: limit,
            target: None,
        };
        let begun = Instant::now();
        let found = checks.findings(&terms).await;
        assert!(begun.elapsed() < 2 * limit, "{:?}", begun.elapsed());
        assert!(
            found.iter().any(|finding| finding.check.name() == "pgbouncer-answer"),
            "{found:?}"
        );
    }
}
