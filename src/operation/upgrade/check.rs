//! `pgcm upgrade check`: everything that prevents an upgrade, before anything is changed.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use pgcm_postgres::upgrade::{
    Answer, NAME, Sql, schema,
    survey::{self, Capacity, Kind},
};
use pgcm_system::error::chain;

use crate::{
    checks::upgrade::{of_capacity, of_objects, of_superusers},
    exit::Exit,
    manager::profile::{self, Advice, Profile},
    model::{
        AGENTS, AgentKind, Check, ClusterView, Finding, Login, Operation, ReportedFinding,
        rollout::UPGRADE_TARGET,
        upgrade::{Database, State},
    },
    operation::{
        agents::{Discovered, discover},
        driver::pipeline::StepError,
        upgrade::{
            CATALOGUE, UpgradeResult, Upgrader,
            login::{COMMAND, Node},
            machine::{Machine, MachineOptions, other_libc},
        },
    },
    rpc::{agent::Candidate, convert::all, pb},
    store::{readers::Readers, upgrade::PASSIVE_AGENTS},
};

/// The server whose databases are examined for an upgrade.
pub(super) enum SurveySource {
    Node(Node),
    /// The Postgres of this machine.
    Local,
}

/// What the examination of a server for an upgrade has found: databases, obstacles, extensions and collations.
#[derive(Debug, Default)]
pub(super) struct Surveyed {
    /// The databases that must be replicated.
    pub databases: Vec<Database>,
    pub findings: Vec<Finding>,
    /// For whoever configures the new cluster by hand.
    archive: Vec<Finding>,
    extensions: BTreeSet<String>,
    collations: BTreeSet<String>,
}

/// What the checks have found out about the old cluster and this machine.
pub(super) struct Examined {
    pub asked: SurveySource,
    /// A session on that server.
    pub sql: Sql,
    pub machine: Machine,
    /// Those that must be replicated.
    pub databases: Vec<Database>,
    pub extensions: BTreeSet<String>,
}

/// Runs `pgcm upgrade check`: reports everything that prevents an upgrade. Changes nothing.
pub async fn run(upgrader: &Upgrader, machine_options: &MachineOptions) -> UpgradeResult {
    let work = async {
        let stored = upgrader.store.upgrade().await?;
        if stored.upgrade.as_ref().is_some_and(|it| !it.has_ended()) {
            let remedy = "run `pgcm upgrade status`, or `pgcm upgrade switch --dry-run`";
            return Err(upgrader.refuse("an upgrade has begun", remedy));
        }
        let view = upgrader.published(stored.active.as_ref())?;
        let Examined { sql, machine, databases, .. } =
            upgrader.check(view, machine_options, true).await?;
        let names = Vec::from_iter(databases.iter().map(|it| &*it.name)).join(", ");
        let words = format!(
            "nothing prevents an upgrade from Postgres {} to {} in {}, of the databases: {names}",
            sql.version,
            machine.version,
            machine.data.display()
        );
        Ok(upgrader.outcome(
            Exit::Done,
            words,
            "run `pgcm upgrade start`, or on this machine and with the same flags: pgcm upgrade prepare",
        ))
    };
    upgrader.ended(Box::pin(work).await)
}

impl Upgrader {
    /// The `view`, or the refusal that no primary is published.
    pub(super) fn published<'a>(
        &self,
        view: Option<&'a ClusterView>,
    ) -> Result<&'a ClusterView, StepError> {
        view.ok_or_else(|| {
            self.refusal(Check::NoPrimary.refuse("no primary is published", "run: pgcm doctor"))
        })
    }

    /// Checks if an upgrade may begin. Only one that an earlier pgcm has begun lacks the safeguards.
    pub(super) async fn check(
        &self,
        view: &ClusterView,
        machine_options: &MachineOptions,
        has_safeguards: bool,
    ) -> Result<Examined, StepError> {
        let examined = self
            .until_signal(Box::pin(self.examine(view, machine_options, has_safeguards, true)))
            .await?;
        // After a signal it still stops its servers.
        self.rehearse(&examined).await?;
        self.passed().map(|()| examined)
    }

    /// Runs the checks that only read. Unless the cluster `is_admitted`, it may lack the role and the settings.
    pub(super) async fn examine(
        &self,
        view: &ClusterView,
        machine_options: &MachineOptions,
        has_safeguards: bool,
        is_admitted: bool,
    ) -> Result<Examined, StepError> {
        let (logins, manager) = self.ask_agents().await?;
        if has_safeguards {
            self.check_formats().await?;
        }
        let (asked, sql) =
            if is_admitted { self.log_in(view).await? } else { self.log_in_here(view).await? };
        let Surveyed { databases, findings, archive, extensions, collations } =
            self.survey(&asked, &sql, &logins, has_safeguards).await?;
        self.add(findings);
        self.add(archive.into_iter().filter(|_| machine_options.archive.is_none()));
        let slot_limit = manager.advice(Advice::SlotLimit);
        let mut capacity = survey::capacity(&sql).await?;
        capacity.counts_any_standby &= has_safeguards;
        if !is_admitted {
            capacity =
                Capacity { is_logical: true, limits_slots: true, limits: Vec::new(), ..capacity };
        }
        self.add(of_capacity(&capacity, databases.len(), &slot_limit));
        self.add(other_libc(&collations).await);
        let machine =
            Machine::find(machine_options, sql.version).await.map_err(|it| self.refusal(it))?;
        self.add(machine.room(sql.size_bytes().await?));
        self.add(machine.unwritable_parent().await);
        self.add(machine.lacks(&extensions).await);
        Ok(Examined { asked, sql, machine, databases, extensions })
    }

    /// Refuses if an agent of either cluster is too old for the safeguards. It would leave a cluster read-only.
    pub(super) async fn check_formats(&self) -> Result<(), StepError> {
        for prefix in [AGENTS, PASSIVE_AGENTS] {
            let readers = Readers::below(prefix, &self.store.get_prefix(prefix).await?);
            if let Err(older) = readers.understand(&State::Preparing) {
                self.add([Check::AgentFormat
                    .refuse(format!("not all agents can follow this upgrade: {older}"), "")]);
            }
        }
        Ok(())
    }

    /// Adds a refusal for each database of a PgBouncer that no switch could move.
    pub(super) async fn check_pools(&self) -> Result<(), StepError> {
        let found = discover(
            &self.store,
            Operation::UPGRADE_SWITCH,
            &self.options.endpoints,
            &self.peers(),
        )
        .await?;
        let proxies = found
            .candidates
            .iter()
            .filter(|it| it.registration.as_ref().is_some_and(|it| it.kind == AgentKind::Proxy));
        for Candidate { peer, .. } in proxies {
            let request =
                pb::CheckRequest { target: UPGRADE_TARGET.to_owned(), ..Default::default() };
            // The health check has named a proxy that does not answer.
            let Ok(answer) = peer.check(request, self.options.health_check_timeout).await else {
                continue;
            };
            let by = |finding| ReportedFinding {
                by: peer.name().to_owned(),
                ..ReportedFinding::from(finding)
            };
            self.add(all::<_, Finding>(answer.findings).into_iter().map(by));
        }
        Ok(())
    }

    /// Asks the agents for the users and databases with which PgBouncers log in, and for the cluster manager.
    async fn ask_agents(&self) -> Result<(Vec<Login>, &'static dyn Profile), StepError> {
        let Discovered { candidates, findings, .. } = discover(
            &self.store,
            Operation::UPGRADE_SWITCH,
            &self.options.endpoints,
            &self.peers(),
        )
        .await?;
        self.add(findings);
        let limit = self.options.health_check_timeout;
        let (mut logins, mut components) = (Vec::new(), Vec::new());
        for answer in join_all(candidates.iter().map(|it| it.peer.health(limit))).await {
            match answer {
                Ok(health) => {
                    logins.extend(all::<_, Login>(health.needed_logins));
                    components.extend(health.components);
                }
                Err(error) => {
                    self.add([Check::AgentHealth.refuse(error.to_string(), "run: pgcm doctor")])
                }
            }
        }
        Ok((logins, profile::reported(components.iter().map(|it| &*it.name), self.options.manager)))
    }

    /// A session on the primary. If the upgrade's role cannot log in, one on this node instead, which can say what else
    /// is wrong.
    async fn log_in(&self, view: &ClusterView) -> Result<(SurveySource, Sql), StepError> {
        let primary = self.login.primary(view);
        let refusal = match self.admitted(&primary).await {
            Ok(sql) => {
                for standby in self.login.standbys(view) {
                    self.add(self.admitted(&standby).await.err());
                }
                return Ok((SurveySource::Node(primary), sql));
            }
            Err(finding) => self.refusal(finding),
        };
        self.log_in_here(view).await.map_err(|_| {
            self.add([Finding::unchecked("everything else, which needs the login")]);
            refusal
        })
    }

    /// A session on this machine's Postgres, which must belong to the cluster of `view`.
    async fn log_in_here(&self, view: &ClusterView) -> Result<(SurveySource, Sql), StepError> {
        let local = &self.login.local;
        Self::become_postgres()?;
        let sql = self.login.own(&local.socket_dir, local.port).await?;
        if sql.system_identifier().await? != view.system_identifier {
            return Err(StepError::failed(
                "the Postgres of this machine belongs to another cluster",
            ));
        }
        Ok((SurveySource::Local, sql))
    }

    /// A session on `node`, or why the role cannot do its work there.
    pub(super) async fn admitted(&self, node: &Node) -> Result<Sql, Finding> {
        let file = self.login.file.display();
        let remedy = format!(
            "`pgcm upgrade start` sets that role up itself; for `prepare`, run `createuser --superuser --pwprompt {NAME}` once on the primary; write or copy the password to {file}, with \
             mode 0600; at the top of pg_hba.conf on each node, admit that role from all nodes to the databases `all` and \
             `replication`, and reject it from all other addresses"
        );
        let refuse = |error: &dyn std::error::Error| {
            Check::UpgradeLogin.refuse(chain(error).to_string(), &remedy)
        };
        self.login.password.as_ref().map_err(|error| refuse(error))?;
        self.login.server(node).await.map_err(|error| refuse(&error))
    }

    /// A session in a `database` of the server that is `asked`.
    async fn open(&self, asked: &SurveySource, database: &str) -> Answer<Sql> {
        match asked {
            SurveySource::Node(node) => self.login.open(node, database, COMMAND).await,
            SurveySource::Local => {
                let local = &self.login.local;
                self.login.own_in(&local.socket_dir, local.port, database).await
            }
        }
    }

    /// Examines every database for obstacles to an upgrade. `server` is a session there; `logins` are PgBouncer's.
    /// A table without a replica identity is one, unless pgcm still `sets_identities`.
    pub(super) async fn survey(
        &self,
        asked: &SurveySource,
        server: &Sql,
        logins: &[Login],
        sets_identities: bool,
    ) -> Answer<Surveyed> {
        let mut found = survey::of_server(server).await?;
        let archive = of_objects(None, &found.remove_entry(&Kind::Archive).into_iter().collect());
        let findings = [of_objects(None, &found), of_superusers(&found, logins)].concat();
        let collations = schema::collations_of_databases(server).await?;
        let mut all = Surveyed { findings, archive, collations, ..Surveyed::default() };
        for (name, connection_limit) in server.databases().await? {
            let mut sql = self.open(asked, &name).await?;
            sql.allow(CATALOGUE).await?;
            let mut found = survey::of_database(&sql).await?;
            found.remove(if sets_identities { &Kind::Keyless } else { &Kind::PlannedIdentity });
            all.findings.extend(of_objects(Some(&name), &found));
            all.extensions.extend(found.remove(&Kind::Extension).unwrap_or_default());
            all.collations.extend(schema::collations_of_indexes(&sql).await?);
            // Cluster managers and monitors log in there, also to the passive cluster.
            let is_for_tools =
                ["postgres", "template1", &self.login.local.database].contains(&&*name);
            if !is_for_tools || survey::has_data(&sql).await? {
                all.databases.push(Database { name, connection_limit });
            }
        }
        Ok(all)
    }
}
