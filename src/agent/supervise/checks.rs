//! The checks of a Postgres node.
//!
//! Findings about the whole cluster come only from supervise on the primary, so that each is reported once. If there is
//! no primary, every supervise reports them.

mod health;

use std::{sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use pgcm_postgres::{
    facts::LocalFacts,
    observer::{LocalPostgres, Postgres, PostgresError},
};
use pgcm_system::{
    disk::{self, DiskError},
    error::chain,
    span::millis,
};
use tokio::sync::watch;

use crate::{
    agent::{checks::Checks, supervise::publish::Latest},
    checks::{
        MoveParameters, archive, losses, permission, pgbouncer, promotion, replication,
        replication_login, resources, settings, target, transactions,
    },
    config::EventCommand,
    manager::{ClusterManager, candidate},
    model::{Check, ClusterView, Costs, Finding, Health, Inventory, Observation},
    pgbouncer::Console,
    store::{Store, StoreError},
};

/// Time limit for asking a file system for its free space.
const DISK_LIMIT: Duration = Duration::from_secs(2);

/// Checks the cluster manager, etcd and Postgres of this node.
pub struct SuperviseChecks {
    /// The cluster manager's name of this machine.
    pub node: String,
    pub manager: Arc<dyn ClusterManager>,
    pub postgres: Arc<Postgres>,
    pub store: Arc<Store>,
    pub consoles: Vec<Console>,
    /// The result of the last poll, which tells the health check why the primary is not published.
    pub latest: Option<watch::Receiver<Arc<Latest>>>,
    /// The operator's event commands. On the primary, those that may refuse an operation are asked.
    pub events: Vec<EventCommand>,
}

impl SuperviseChecks {
    /// What is found about the Postgres of this node, by its role.
    async fn of_server(
        &self,
        seen: &Observation,
        facts: Result<&LocalFacts, &PostgresError>,
        terms: &MoveParameters,
        is_target: bool,
    ) -> Vec<Finding> {
        let mut findings = self.shortages(is_target).await;
        // Otherwise this would only wait for another time limit.
        if facts.is_ok() {
            findings.extend(self.omissions(seen).await);
            findings.extend(match self.postgres.test_start().await {
                Ok(test) => settings::start(&self.node, &test, seen.is_primary(&self.node)),
                Err(error) => Some(self.unchecked("whether Postgres would start again", &error)),
            });
        }
        match (&seen.promoted[..], facts) {
            ([primary], Ok(facts)) if *primary == self.node => {
                findings.extend(self.primary(seen, facts, terms).await);
            }
            ([primary], Err(error)) if *primary == self.node => findings.push(self.silent(error)),
            ([_], facts) => findings.extend(self.standby(facts, is_target).await),
            _ => {}
        }
        findings
    }

    /// The findings of the primary: the target, replication, open transactions, disk space, and what a move would lose.
    async fn primary(
        &self,
        seen: &Observation,
        facts: &LocalFacts,
        terms: &MoveParameters,
    ) -> Vec<Finding> {
        let mut findings = target::on_primary(seen, &self.node, facts, terms);
        findings.extend(replication::duplicate_standbys(seen, facts));

        // One after the other, because each query at the same time needs a connection.
        let others =
            async { (self.postgres.walsenders().await, self.postgres.unlogged_tables().await) };
        let (open, burdens, (walsenders, unlogged), disk, replication) = tokio::join!(
            self.postgres.sessions(),
            self.postgres.burdens(),
            others,
            self.disk(true),
            self.replication(seen, facts, terms)
        );
        findings.extend(replication);
        match unlogged {
            Ok(unlogged) => {
                findings.extend(losses::unlogged_tables(&unlogged.found));
                findings.extend(Finding::unasked(&self.node, "unlogged tables", &unlogged));
            }
            Err(error) => findings.push(self.unchecked("unlogged tables", &error)),
        }
        let answers = [
            disk,
            walsenders.map(|all| {
                let behind = replication::too_far_behind(seen, &all);
                losses::walsenders(seen, &all).into_iter().chain(behind).collect()
            }),
            open.map(|open| {
                Vec::from_iter(transactions::open_transactions(
                    &self.node,
                    &open,
                    terms.pause_timeout,
                ))
            }),
            burdens.map(|it| {
                transactions::prepared(&it.prepared_transactions)
                    .into_iter()
                    .chain(archive::backlog(&it))
                    .collect()
            }),
        ];
        findings.extend(
            answers.into_iter().flat_map(|it| it.unwrap_or_else(|error| vec![self.silent(&error)])),
        );
        findings
    }

    /// Whether commits wait for the synchronous standby, and whether this node could follow the target.
    async fn replication(
        &self,
        seen: &Observation,
        facts: &LocalFacts,
        terms: &MoveParameters,
    ) -> Vec<Finding> {
        // If there is none, `target::on_primary` reports that.
        let target = match &terms.target {
            Some(target) => facts.standbys.iter().find(|standby| standby.name == *target),
            None => candidate::choose(seen, &self.node, &facts.standbys, None).ok(),
        };
        let refused = async {
            let (name, is_ours) =
                (target?.name.as_str(), self.manager.capabilities().proves_target);
            let error =
                replication_login::refusal(&self.postgres, is_ours, (name, target?.address?))
                    .await?;
            Some(replication_login::by_target(&self.node, name, is_ours, &error))
        };
        // One after the other, so that the checks use few connections at a time.
        let mut findings = match self.postgres.unawaited_commits().await {
            Ok(found) => replication::unawaited(&self.node, &found),
            Err(error) => vec![self.silent(&error)],
        };
        findings.extend(refused.await);
        findings
    }

    /// The finding that `what` could not be checked, because Postgres gave this `error`.
    fn unchecked(&self, what: &str, error: &PostgresError) -> Finding {
        Finding::unchecked(format!("{what} on {}: {}", self.node, chain(error)))
    }

    /// Checks on a standby: whether it could be promoted quickly.
    async fn standby(
        &self,
        facts: Result<&LocalFacts, &PostgresError>,
        is_target: bool,
    ) -> Vec<Finding> {
        match facts {
            // The primary works without it, and a standby without Postgres cannot be the target.
            Err(error) => return vec![self.silent(error).matters_if(false)],
            Ok(facts) if is_target && !self.postgres.is_here() && !facts.in_recovery => {
                let words = "accepts writes, although another node is the primary; is postgres.host that of another node?";
                return vec![Check::Target.refuse(self.on_this_node(words), "")];
            }
            Ok(_) => {}
        }
        let silent = |error: PostgresError| vec![self.silent(&error).matters_if(is_target)];
        let (delays, disk, ready) = tokio::join!(
            self.postgres.delays(),
            self.disk(is_target),
            promotion::findings(&self.node, &self.postgres, is_target)
        );
        let delays = delays.map(|it| promotion::delays(&self.node, &it, is_target));
        let mut findings = Vec::from_iter(
            [disk, ready, delays].into_iter().flat_map(|it| it.unwrap_or_else(silent)),
        );
        // Otherwise each node tries each other one.
        if !self.manager.capabilities().proves_target {
            let outdated = replication_login::outdated(&self.node, &self.postgres).await;
            findings.extend(outdated.map(|it| it.matters_if(is_target)));
        }
        findings
    }

    /// Whether the file systems of PGDATA, its WAL and its tablespaces have enough space. `is_needed`: this node is the
    /// primary or the target. A full tablespace does not keep Postgres from running.
    async fn disk(&self, is_needed: bool) -> Result<Vec<Finding>, PostgresError> {
        let Some(data) = self.postgres.data_directory().await? else { return Ok(Vec::new()) };
        let own = [data.clone(), data.join("pg_wal")].map(|place| (place, is_needed));
        let tablespaces = self.postgres.tablespaces().await.into_iter().map(|place| (place, false));
        let mut seen = Vec::new();
        let mut findings = Vec::new();
        for (place, is_needed) in own.into_iter().chain(tablespaces) {
            match disk::space(&place, DISK_LIMIT).await {
                // With the same numbers it is the same file system.
                Ok(space) if seen.contains(&space) => {}
                Ok(space) => {
                    findings.extend(resources::disk(&self.node, &place, space, is_needed));
                    seen.push(space);
                }
                // The unit of supervise hides some places, such as /home.
                Err(DiskError::Refused { .. }) if !place.starts_with(&data) => {}
                Err(error) => {
                    let words = self.on_this_node(&chain(&error).to_string());
                    let remedy = format!("look there at: df -h {}", place.display());
                    findings.push(Check::DiskSpace.warn(words, remedy));
                    // Each place on a disk that hangs would take as long.
                    if matches!(error, DiskError::TimedOut { .. }) {
                        break;
                    }
                }
            }
        }
        Ok(findings)
    }

    /// What this node adds to the wait of clients, if it is the primary. The result measures its writes from this call on.
    async fn costs<'a>(
        &'a self,
        terms: &'a MoveParameters,
        in_recovery: bool,
    ) -> impl Future<Output = Costs> + 'a {
        let before = if in_recovery { None } else { self.postgres.writes().await.ok() };
        async move {
            let Some(before) = before else { return Costs::default() };
            let moves = self.manager.capabilities().move_primary.zip(terms.target.as_ref());
            let idle = OptionFuture::from(moves.map(|(it, target)| it.idle_time(target))).await;
            let (idle, idle_reason) = idle.flatten().unwrap_or_default();
            Costs {
                dirty_bytes_per_second: self.postgres.dirty_rate(&before).await.unwrap_or(0),
                buffer_bytes: before.buffer_bytes.unsigned_abs(),
                databases: before.databases.unsigned_abs(),
                idle_ms: millis(idle),
                idle_reason: idle_reason.to_owned(),
                ..Costs::default()
            }
        }
    }

    /// The refusal for a Postgres that does not answer.
    fn silent(&self, error: &PostgresError) -> Finding {
        let words = self.on_this_node(&chain(error).to_string());
        Check::Postgres.refuse(words, "look at the log of Postgres there")
    }

    /// Puts the name of this node before a message.
    fn on_this_node(&self, what: &str) -> String {
        format!("{}: {what}", self.node)
    }

    /// Connections, and WAL for standbys, that are about to run out. Empty if Postgres does not answer: another check
    /// reports that.
    async fn shortages(&self, is_target: bool) -> Vec<Finding> {
        let Ok(supplies) = self.postgres.supplies().await else { return Vec::new() };
        resources::supplies(&self.node, &supplies, is_target, self.manager.profile())
    }

    /// What the configuration of Postgres lacks. Empty if Postgres does not answer: another check reports that.
    async fn omissions(&self, seen: &Observation) -> Vec<Finding> {
        let Ok(mut found) = self.postgres.omissions().await else { return Vec::new() };
        if self.manager.capabilities().reports_restarts {
            found.pending_restart.clear();
        }
        settings::findings(&self.node, seen, &found, self.manager.profile())
    }
}

#[tonic::async_trait]
impl Checks for SuperviseChecks {
    /// What on this node prevents or endangers a planned failover with the limits and the target in `terms`.
    ///
    /// Takes no longer than the limits of the cluster manager and of queries. A missing answer is a finding too.
    async fn findings(&self, terms: &MoveParameters) -> Vec<Finding> {
        let published = self.store.view().await;
        let target = target(terms, published.as_ref());
        let ((seen, mut findings), facts) =
            tokio::join!(self.manager.obstacles(target.unwrap_or_default()), self.postgres.facts());
        // An upgrade goes by the published primary, and does not need the cluster manager's answer.
        let is_published = matches!(&published, Ok(Some(view)) if view.primary.name == self.node);
        // If neither answers, this node may be the primary.
        let is_asked = is_published
            || seen.as_ref().map_or(published.is_err(), |it| it.is_primary(&self.node));
        let veto =
            permission::refusal(if is_asked { &self.events } else { &[] }, &self.node, terms);
        let Some(seen) = seen else {
            findings.extend(veto.await);
            return findings;
        };
        // A check that must refuse on the target must not become a warning. So if etcd does not answer, this node may
        // be the target.
        let is_target = target.map_or(true, |target| target == Some(self.node.as_str()));
        // The primary's login to the target has a check of its own.
        let target = target.ok().flatten().filter(|_| seen.is_primary(&self.node));
        let (veto, found, refused) = tokio::join!(
            veto,
            self.of_server(&seen, facts.as_ref(), terms, is_target),
            replication_login::findings(&self.node, &self.postgres, &seen, target)
        );
        findings.extend(found.into_iter().chain(veto));
        findings.extend(refused);
        // If etcd does not answer, a planned failover cannot start anyway.
        if let Ok(Some(published)) = published {
            findings.extend(target::agreement(&seen, &published.primary.name));
        }
        findings
    }

    /// The facts to compare with other agents. Only the primary and the target report gaps: the others do not matter.
    async fn inventory(&self, terms: &MoveParameters) -> Inventory {
        let connections = pgbouncer::connections(&self.consoles).await;
        let mut all = Inventory { connections, ..Inventory::default() };
        let is_target = terms.target.as_ref() == Some(&self.node);
        // Each question would wait for its limit. The findings say why.
        let facts = match self.postgres.facts().await {
            Ok(facts) => facts,
            Err(error) => {
                let is_primary = self.latest.as_ref().is_some_and(|it| it.borrow().primary_here);
                all.gaps.extend((is_primary || is_target).then(|| self.silent(&error)));
                return all;
            }
        };
        let takes_part = is_target || !facts.in_recovery;
        let costs = self.costs(terms, facts.in_recovery).await;
        // One after the other, because each query at the same time needs a connection.
        let slots = self.postgres.slots().await;
        all.slots = slots.map_err(|error| all.gaps.push(self.silent(&error))).unwrap_or_default();
        let mut gap = |what, error| all.gaps.push(self.unchecked(what, &error));
        if takes_part {
            let sessions = self.postgres.sessions().await;
            all.sessions = sessions.map_err(|it| gap("sessions", it)).unwrap_or_default();
            let files = self.postgres.installed_files().await;
            all.extension_files = files.map_err(|it| gap("extensions", it)).unwrap_or_default();
        }
        let collations = self.postgres.collations().await;
        let collations = collations.map_err(|it| gap("collations", it)).unwrap_or_default();
        all.collations.clone_from(&collations.found);
        let salts = self.postgres.salts().await;
        all.secrets = salts.map_err(|it| gap("passwords", it)).unwrap_or_default();
        let libraries = self.postgres.preloaded_libraries().await;
        all.preloaded_libraries = libraries.map_err(|it| gap("preloaded libraries", it)).ok();
        let supplies = self.postgres.supplies().await;
        let supplies = supplies.map_err(|it| gap("max_connections", it)).unwrap_or_default();
        all.connection_limit = supplies.connections.try_into().unwrap_or_default();
        let settings = self.postgres.client_settings().await;
        all.client_settings = settings.map_err(|it| gap("settings", it)).unwrap_or_default();
        all.gaps.extend(Finding::unasked(&self.node, "collations", &collations));
        all.costs = costs.await;
        all.gaps.retain(|_| takes_part);
        all
    }

    async fn health(&self) -> Health {
        self.components().await
    }
}

/// The node that the primary would move to.
fn target<'a>(
    terms: &'a MoveParameters,
    published: Result<&'a Option<ClusterView>, &'a StoreError>,
) -> Result<Option<&'a str>, &'a StoreError> {
    if let Some(target) = &terms.target {
        return Ok(Some(target));
    }
    let standby = published?.as_ref().and_then(ClusterView::next_primary);
    Ok(standby.map(|standby| standby.name.as_str()))
}
