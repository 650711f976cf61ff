//! `pgcm upgrade check`: everything that prevents an upgrade, before anything is changed.

use std::{collections::BTreeSet, path::PathBuf};

use futures_util::future::join_all;
use pgcm_postgres::upgrade::{
    Answer, NAME, Sql, schema,
    survey::{self, Kind},
};
use pgcm_system::{error::chain, user::Identity};

use crate::{
    checks::upgrade::{of_capacity, of_objects, of_superusers},
    exit::Exit,
    manager::{
        profile::{self, Advice, Profile},
        setup::USER,
    },
    model::{
        AGENTS, Check, ClusterView, Finding, Login, Operation,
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
    rpc::convert::all,
    store::{readers::Readers, upgrade::PASSIVE_AGENTS},
};

/// The server whose databases are examined for an upgrade.
pub(super) enum SurveySource {
    Node(Node),
    /// The Postgres of this machine, at this socket.
    Local(PathBuf),
}

/// What the examination of a server for an upgrade has found: databases, obstacles, extensions and collations.
#[derive(Debug, Default)]
pub(super) struct Surveyed {
    /// The databases that must be replicated.
    pub databases: Vec<Database>,
    pub findings: Vec<Finding>,
    extensions: BTreeSet<String>,
    collations: BTreeSet<String>,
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
        let (sql, machine, databases) = upgrader.check(view, machine_options, true).await?;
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
            "run on this machine, with the same flags: pgcm upgrade prepare",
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

    /// Checks if an upgrade may begin. Returns a session on the primary, this machine, and the databases to replicate.
    /// Only one that an earlier pgcm has begun lacks the safeguards.
    pub(super) async fn check(
        &self,
        view: &ClusterView,
        machine_options: &MachineOptions,
        has_safeguards: bool,
    ) -> Result<(Sql, Machine, Vec<Database>), StepError> {
        let (asked, sql, machine, databases) = self
            .until_signal(Box::pin(self.examine(view, machine_options, has_safeguards)))
            .await?;
        // After a signal it still stops its servers.
        self.rehearse(&machine, &asked, &sql).await?;
        self.passed().map(|()| (sql, machine, databases))
    }

    /// Runs the checks that only read.
    async fn examine(
        &self,
        view: &ClusterView,
        machine_options: &MachineOptions,
        has_safeguards: bool,
    ) -> Result<(SurveySource, Sql, Machine, Vec<Database>), StepError> {
        let (logins, manager) = self.ask_agents().await?;
        if has_safeguards {
            self.check_formats().await?;
        }
        let (asked, sql) = self.log_in(view).await?;
        let Surveyed { databases, findings, extensions, collations } =
            self.survey(&asked, &sql, &logins, has_safeguards).await?;
        self.add(findings);
        let slot_limit = manager.advice(Advice::SlotLimit);
        let mut capacity = survey::capacity(&sql).await?;
        capacity.counts_any_standby &= has_safeguards;
        self.add(of_capacity(&capacity, databases.len(), &slot_limit));
        self.add(other_libc(&collations).await);
        let machine =
            Machine::find(machine_options, sql.version).await.map_err(|it| self.refusal(it))?;
        let size = "SELECT sum(pg_database_size(oid)) FROM pg_database WHERE datallowconn";
        self.add(machine.room(sql.value(size).await?));
        self.add(machine.unwritable_parent().await);
        self.add(machine.lacks(&extensions).await);
        Ok((asked, sql, machine, databases))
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
        let local = &self.login.local;
        let asked = SurveySource::Local(local.socket_dir.join(format!(".s.PGSQL.{}", local.port)));
        if Identity::of(USER).is_ok_and(|user| user.take_on().is_ok())
            && let Ok(sql) = self.open(&asked, &local.database).await
            && sql.system_identifier().await.is_ok_and(|it| it == view.system_identifier)
        {
            return Ok((asked, sql));
        }
        self.add([Finding::unchecked("everything else, which needs the login")]);
        Err(refusal)
    }

    /// A session on `node`, or why the role cannot do its work there.
    pub(super) async fn admitted(&self, node: &Node) -> Result<Sql, Finding> {
        let file = self.login.file.display();
        let remedy = format!(
            "run `createuser --superuser --pwprompt {NAME}` once on the primary; write or copy the password to {file}, with \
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
            SurveySource::Local(socket) => {
                self.login.local(socket, &self.login.local.user, database).await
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
        let found = survey::of_server(server).await?;
        let findings = [of_objects(None, &found), of_superusers(&found, logins)].concat();
        let collations = schema::collations_of_databases(server).await?;
        let mut all = Surveyed { findings, collations, ..Surveyed::default() };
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
