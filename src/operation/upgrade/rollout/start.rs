//! `pgcm upgrade start`: from a running cluster to a highly available copy that follows it, and has the same rows.

use std::{collections::BTreeSet, path::Path, time::Duration};

use futures_util::future::try_join_all;
use pgcm_postgres::upgrade::{NAME, Sql, settings::all as all_settings};
use pgcm_system::clock;

use crate::{
    checks::upgrade::of_state,
    config::Config,
    exit::Exit,
    manager::upgrade::{Settings, archive},
    model::{
        Check, ClusterView,
        rollout::{Admission, Password, Rollout, Stage, Survey, Task},
        upgrade::{Side, UPGRADE_LOCK},
    },
    operation::{
        driver::pipeline::{StepError, StepErrorKind},
        upgrade::{
            UpgradeResult, Upgrader,
            check::Examined,
            machine::{MachineOptions, lacking},
            rollout::{Coordinator, needs},
            scratch::remove,
            settings::archiver,
            still_running, verify,
        },
    },
    store::upgrade::Stored,
};

/// Time limit for each wait for the new cluster, or for its lag to shrink.
const LIMIT: Duration = Duration::from_secs(600);
/// How many standbys copy the new primary at a time. It has no spare slot and no subscriber yet, which leaves room for a
/// second base backup.
const COPIES: usize = 2;
const NEXT: &str = "run: pgcm upgrade switch";

/// What the operator has said.
#[derive(Debug, Clone, Default)]
pub struct StartOptions {
    pub version: Option<u32>,
    /// That of the new cluster until `finish`.
    pub port: Option<u16>,
    /// The settings for the archive of the new cluster.
    pub archive: Settings,
    /// Those that get the new cluster. Empty means all.
    pub nodes: Vec<String>,
}

/// What `start` will do.
pub struct Plan {
    /// For people. Empty if an earlier run has shown it.
    pub steps: Vec<String>,
    /// What etcd had.
    known: Option<Rollout>,
    rollout: Rollout,
    /// `None` if the copy has been made.
    copy: Option<(Admission, MachineOptions)>,
}

impl Coordinator<'_> {
    /// Runs all checks, and changes nothing. `Err` has the result if they refuse.
    pub async fn plan_start(
        &self,
        config: &Config,
        options: &StartOptions,
    ) -> Result<Plan, Box<UpgradeResult>> {
        Box::pin(self.plan(config, options)).await.map_err(|error| Box::new(self.ended(Err(error))))
    }

    async fn plan(&self, config: &Config, options: &StartOptions) -> Result<Plan, StepError> {
        self.await_earlier_run().await?;
        let stored = self.store.upgrade().await?;
        let running = stored.upgrade.as_ref().filter(|it| !it.has_ended());
        let Some(open) = stored.open_rollout() else {
            if running.is_some() {
                return Err(self.refuse(
                    "`pgcm upgrade prepare` has begun an upgrade",
                    "go on with that, or run: pgcm upgrade abort",
                ));
            }
            return self.plan_copy(&stored, config, options).await;
        };
        if let Some((command, _)) = open.stage.work().filter(|(it, _)| *it != "start") {
            return Err(self.refuse(
                "the last upgrade has not ended",
                &format!("run: pgcm upgrade {command}"),
            ));
        }
        if options.version.is_some_and(|it| it != open.version)
            || options.port.is_some_and(|it| it != open.interim_port)
            || !(options.nodes.is_empty()
                || BTreeSet::from_iter(options.nodes.clone()) == BTreeSet::from_iter(open.nodes()))
        {
            let words = format!(
                "an upgrade to Postgres {} at port {} of {} has begun",
                open.version,
                open.interim_port,
                open.nodes().join(", ")
            );
            return Err(self
                .refuse(words, "leave out --to, --port and --nodes, or run: pgcm upgrade abort"));
        }
        self.add(running.filter(|it| it.broken.is_some()).and_then(|it| of_state(Some(it))));
        self.passed()?;
        if running.is_some_and(|it| it.new.is_some()) {
            return Ok(Plan {
                steps: Vec::new(),
                known: stored.rollout.clone(),
                rollout: open.clone(),
                copy: None,
            });
        }
        if open.stage != Stage::Admitting {
            return Err(self.refuse(
                "the upgrade has ended, but its nodes are not cleaned up",
                "run `pgcm upgrade finish` or `abort` again",
            ));
        }
        let options = StartOptions {
            version: Some(open.version),
            port: Some(open.interim_port),
            nodes: if open.left.is_empty() { Vec::new() } else { open.nodes() },
            ..options.clone()
        };
        self.plan_copy(&stored, config, &options).await
    }

    /// The checks need each Postgres, and a restart or a move goes on after the `start` that has begun it has died.
    async fn await_earlier_run(&self) -> Result<(), StepError> {
        let stored = self.store.upgrade().await?;
        if self.options.dry_run
            || stored.open_rollout().is_none_or(|it| it.stage != Stage::Admitting)
        {
            return Ok(());
        }
        self.holding(UPGRADE_LOCK, self.await_pending()).await
    }

    async fn plan_copy(
        &self,
        stored: &Stored,
        config: &Config,
        options: &StartOptions,
    ) -> Result<Plan, StepError> {
        let view = self.published(stored.active.as_ref())?;
        let nodes = self.survey_all(config, view, options.version, &options.nodes).await?;
        let (surveys, [others, left]) = (nodes.chosen(), nodes.others_and_left());
        let (own, is_new) = (&surveys[0].1, stored.open_rollout().is_none());
        let is_free =
            |port: &u16| surveys.iter().all(|(_, it)| it.free_ports.contains(port)) || !is_new;
        let port = options
            .port
            .or_else(|| needs::common_port(surveys))
            .filter(is_free)
            .ok_or_else(|| {
                let remedy = format!("name a free one with --port, at most 40 above {}", own.port);
                self.refusal(
                    Check::UpgradeMachine
                        .refuse("the port for the new cluster is not free on all nodes", remedy),
                )
            })?;
        self.add(needs::findings(surveys).into_iter().filter(|_| is_new));
        if !is_new && !self.options.dry_run {
            self.holding(UPGRADE_LOCK, self.remove_unnoted(&own.data)).await?;
        }
        let machine = MachineOptions {
            version: Some(own.version),
            data: Some(own.data.clone()),
            archive: Some(options.archive.clone()),
            ..MachineOptions::default()
        };
        let examined = self.check_before_start(view, &machine, surveys, is_new).await?;
        let password =
            self.login.password.as_ref().ok().and_then(|it| Password::try_from(it.clone()).ok());
        let admission = Admission {
            by: self.node.clone(),
            version: own.version,
            port,
            password: password.ok_or_else(|| {
                StepError::failed("this machine has no random numbers for a password")
            })?,
            needs_logical: nodes.all.iter().any(|(_, it)| !it.is_logical),
            limits: needs::raised(
                &nodes.all,
                examined.databases.len().try_into().unwrap_or(u32::MAX),
            ),
        };
        let rollout = Rollout {
            id: stored.open_rollout().map_or_else(clock::unix_ms, |it| it.id),
            stage: Stage::Admitting,
            old: view.system_identifier.clone(),
            version: own.version,
            usual_port: own.port,
            interim_port: port,
            first: self.node.clone(),
            others,
            left,
            has_moved: stored.has_moved(),
            failure: None,
        };
        let steps =
            if is_new { steps(&rollout, &admission, &examined, surveys) } else { Vec::new() };
        Ok(Plan { steps, known: stored.rollout.clone(), rollout, copy: Some((admission, machine)) })
    }

    /// Removes the copy in `data`, if an earlier run died before it noted that in etcd.
    async fn remove_unnoted(&self, data: &Path) -> Result<(), StepError> {
        if self.store.upgrade().await?.upgrade.is_some_and(|it| !it.has_ended() && it.new.is_some())
        {
            return Err(StepError::failed(
                "another command has made the copy meanwhile; run this one again",
            ));
        }
        Upgrader::become_postgres()?;
        if data.join(archive::FILE).exists() { remove(data) } else { Ok(()) }
    }

    /// Finds all that would stop the upgrade later, and that `start` does not mend itself.
    async fn check_before_start(
        &self,
        view: &ClusterView,
        machine: &MachineOptions,
        surveys: &[(String, Survey)],
        is_new: bool,
    ) -> Result<Examined, StepError> {
        let examined =
            self.until_signal(Box::pin(self.examine(view, machine, true, false))).await?;
        for (name, survey) in surveys[1..].iter().filter(|(_, it)| !it.extensions.is_empty()) {
            let present = survey.extensions.iter().cloned().collect();
            self.add(lacking(
                &examined.extensions,
                &present,
                survey.version,
                &format!("on {name}"),
            ));
        }
        self.check_archive(&examined.sql, machine.archive.as_ref()).await?;
        self.check_pools().await?;
        // A restart that was interrupted goes on later.
        if is_new
            && let Err(error) = self.try_restart(Check::UpgradeState).await
            && error.kind != StepErrorKind::Refused
        {
            return Err(error);
        }
        self.rehearse(&examined).await?;
        self.passed().map(|()| examined)
    }

    /// Refuses if the new cluster would have no archive, or that of the old one.
    async fn check_archive(&self, old: &Sql, wanted: Option<&Settings>) -> Result<(), StepError> {
        let (settings, wanted) = (all_settings(old).await?, wanted.cloned().unwrap_or_default());
        let same = |name: &&str| {
            wanted
                .get(*name)
                .is_some_and(|it| settings.get(*name).is_some_and(|old| old.value == *it))
        };
        if let Some(name) = ["archive_command", "restore_command"].into_iter().find(same) {
            let words = format!(
                "the new cluster would have the {name} of the old one, and WAL of both would meet in one archive"
            );
            self.add([
                Check::UpgradeSettings.refuse(words, "give the new cluster a command that uses another archive: another directory, prefix or stanza")
            ]);
        }
        if archiver(&settings).is_some() && !wanted.contains_key("archive_command") {
            let remedy = "add --archive-command with another directory, prefix or stanza, and --restore-command if standbys use one";
            self.add([Check::UpgradeArchive.refuse(
                "this cluster archives its WAL, and the new one needs an archive of its own",
                remedy,
            )]);
        }
        Ok(())
    }

    /// Carries out a `plan`.
    pub async fn start(&self, Plan { known, mut rollout, copy, steps }: Plan) -> UpgradeResult {
        let work = async {
            self.replace(known.as_ref(), &rollout).await?;
            let stage = rollout.stage;
            self.enter(&mut rollout, stage).await?;
            if let Some((admission, machine)) = copy {
                self.copy_old(&rollout, admission, &machine).await?;
            }
            self.build(&mut rollout).await
        };
        let result = self.holding(UPGRADE_LOCK, Box::pin(work)).await;
        UpgradeResult { plan: steps, ..self.concluded(&rollout, result).await }
    }

    /// Gets the old cluster ready, and makes the data directory of the new primary.
    async fn copy_old(
        &self,
        rollout: &Rollout,
        admission: Admission,
        machine: &MachineOptions,
    ) -> Result<(), StepError> {
        // Another admission would give the role a new salt, which an earlier copy lacks.
        if self.store.upgrade().await?.upgrade.is_none_or(|it| it.has_ended()) {
            self.each(rollout, &self.primary_first(rollout).await?, Task::Admit(admission)).await?;
            self.restart_pending().await?;
        }
        let stored = self.store.upgrade().await?;
        let view = self.published(stored.active.as_ref())?;
        // The operator has seen the findings of the plan, and they are found again now.
        self.findings.lock().clear();
        let examined = self.until_signal(Box::pin(self.examine(view, machine, true, true))).await?;
        self.passed()?;
        self.make(&stored, examined, &self.node).await
    }

    /// Gives the copy a cluster manager and standbys, lets it follow, and compares it.
    async fn build(&self, rollout: &mut Rollout) -> Result<UpgradeResult, StepError> {
        if rollout.stage == Stage::Admitting {
            self.enter(rollout, Stage::Building).await?;
        }
        if rollout.stage == Stage::Building {
            self.each(rollout, &rollout.all(), Task::Configure).await?;
            self.on_first(rollout, Task::Launch).await?;
            for some in rollout.others.chunks(COPIES) {
                try_join_all(some.chunks(1).map(|one| self.each(rollout, one, Task::Copy))).await?;
            }
            self.each(rollout, &rollout.others, Task::Launch).await?;
            self.enter(rollout, Stage::Connecting).await?;
        }
        let stored = self.store.upgrade().await?;
        let upgrade =
            stored.upgrade.as_ref().ok_or_else(|| StepError::failed("the upgrade has ended"))?;
        let upgrade = still_running(&stored, upgrade)?;
        self.until_signal(self.connect(&upgrade, LIMIT)).await?;
        let verified = verify::run(self).await;
        if verified.exit != Exit::Done {
            return Ok(verified);
        }
        self.until_signal(self.await_spares(&upgrade)).await?;
        self.enter(rollout, Stage::Following).await?;
        let Rollout { version, interim_port, .. } = rollout;
        let (message, hint) = match upgrade.active {
            Side::Old => (
                format!("Postgres {version} follows at port {interim_port}; {}", verified.message),
                NEXT,
            ),
            Side::New => {
                (verified.message.clone(), "clients use the new cluster; run: pgcm upgrade finish")
            }
        };
        let findings = self.findings.lock().clone();
        Ok(UpgradeResult {
            message,
            hint: hint.to_owned(),
            findings,
            steps: Vec::new(),
            ..verified
        })
    }
}

/// The plan for people.
fn steps(
    rollout: &Rollout,
    admission: &Admission,
    examined: &Examined,
    surveys: &[(String, Survey)],
) -> Vec<String> {
    let settings = admission.settings();
    let unit = |name: &str| if name.ends_with("_size") { "MB" } else { "" };
    let set = settings.iter().map(|(name, value)| format!("{name} = {value}{}", unit(name)));
    let set = Vec::from_iter(set).join(", ");
    let databases = Vec::from_iter(examined.databases.iter().map(|it| &*it.name)).join(", ");
    let Rollout { version, usual_port, interim_port, first, .. } = rollout;
    let (later, now): (Vec<_>, Vec<_>) = needs::by_nodes(surveys, |it| &it.plan)
        .into_iter()
        .partition(|it| it.contains("at `finish`"));
    let mut steps = vec![format!("create the superuser {NAME}, and admit it from the nodes alone")];
    steps.extend(
        (!settings.is_empty())
            .then(|| format!("set {set}, with a rolling restart if Postgres needs one")),
    );
    steps.push(format!("refuse DDL until `finish` or `abort`, in the databases: {databases}"));
    steps.push(format!(
        "copy the primary to {first}, and convert the copy from Postgres {} to {version}",
        examined.sql.version
    ));
    steps.extend(now);
    steps.push(format!(
        "let it follow at port {interim_port} on {}, and compare all rows",
        rollout.nodes().join(", ")
    ));
    steps.extend(later);
    steps
        .extend((!rollout.left.is_empty()).then(|| {
            format!("at `finish`: stop Postgres on {} for good", rollout.left.join(", "))
        }));
    steps.push(format!("at `finish`: move it to port {usual_port} with a rolling restart, and take the role and the settings back"));
    steps
}
