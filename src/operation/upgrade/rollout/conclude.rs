//! `pgcm upgrade finish` and `abort` after `start`: one cluster remains, with the names and the port that the old one had.

use pgcm_postgres::upgrade::slots;

use crate::{
    checks::upgrade::listed,
    exit::Exit,
    model::{
        Check, LOCK,
        rollout::{Rollout, Stage, Task},
        upgrade::{Side, UPGRADE_LOCK},
    },
    operation::{
        driver::pipeline::StepError,
        upgrade::{UpgradeResult, rollout::Coordinator},
    },
    store::upgrade::Stored,
};

/// The side that remains, once a command has chosen it.
fn chosen(stage: Stage) -> Option<Side> {
    match stage {
        Stage::Discarding | Stage::Aborted => Some(Side::Old),
        _ => (stage > Stage::Following).then_some(Side::New),
    }
}

/// For people: what happens to the nodes if the side `kept` remains.
pub fn steps(rollout: &Rollout, kept: Side, deletes: bool) -> Vec<String> {
    let port = rollout.usual_port;
    let mut steps = match kept {
        _ if rollout.has_ended() => Vec::new(),
        Side::New => vec![
            "stop the old cluster, and give its names, units and files to the new one; there is no automatic failover meanwhile".to_owned(),
            format!("move the new cluster to port {port}, with a rolling restart and a planned failover"),
        ],
        Side::Old => vec!["stop the new cluster, and remove its units and its configuration".to_owned()],
    };
    if kept == Side::New && rollout.stage > Stage::Adopting && !steps.is_empty() {
        // An earlier run has done that.
        steps.remove(0);
    }
    let leaves = kept == Side::New && !rollout.has_ended() && !rollout.left.is_empty();
    steps.extend(
        leaves.then(|| format!("never start Postgres on {} again", rollout.left.join(", "))),
    );
    let undo = "remove the role of the upgrade, and take its settings back, with a rolling restart if Postgres needs one";
    steps.extend((!rollout.has_ended()).then(|| undo.to_owned()));
    let nodes = if kept == Side::New { rollout.all() } else { rollout.nodes() };
    let data = format!("the data of the {} cluster on {}", kept.other(), nodes.join(", "));
    steps.push(if deletes { format!("DELETE {data}") } else { format!("keep {data}") });
    steps
}

/// Whether the data of the side that is not `kept` is deleted. A copy that never had clients has nothing of its own.
pub fn deletes(stored: &Stored, kept: Side, is_asked: bool) -> bool {
    let is_ours = |old: &str| stored.open_rollout().is_some_and(|it| it.old == old);
    let had_clients = stored
        .upgrade
        .as_ref()
        .is_some_and(|it| is_ours(&it.old.system_identifier) && it.switches > 0);
    is_asked || (kept == Side::Old && stored.open_rollout().is_some() && !had_clients)
}

impl Coordinator<'_> {
    /// Checks that the `rollout` can end with the side `kept`. `Err` has the result if it cannot.
    pub async fn check_end(&self, rollout: &Rollout, kept: Side) -> Result<(), Box<UpgradeResult>> {
        let check = async {
            let stored = self.store.upgrade().await?;
            let is_switched = stored.upgrade.is_some_and(|it| {
                it.old.system_identifier == rollout.old && it.active == Side::New
            });
            match (chosen(rollout.stage), kept) {
                (Some(side), _) if side == kept => return Ok(()),
                (Some(Side::New), _) => {
                    return Err(self.refuse(
                        "clients use the new cluster, for good",
                        "run: pgcm upgrade finish",
                    ));
                }
                (Some(Side::Old), _) => {
                    return Err(self.refuse("the upgrade is aborted", "run: pgcm upgrade abort"));
                }
                (None, Side::New) if !is_switched => {
                    return Err(self.refuse(
                        "clients use the old cluster",
                        "run `pgcm upgrade switch` first, or: pgcm upgrade abort",
                    ));
                }
                // It must free the old cluster of its guard, also while a node is away.
                (None, Side::Old) => return Ok(()),
                (None, Side::New) => {}
            }
            self.check_nodes(rollout).await?;
            self.try_restart(Check::UpgradeNodes).await
        };
        Box::pin(check).await.map_err(|error| Box::new(self.ended(Err(error))))
    }

    /// Ends the upgrade with clients on the side `kept`. They must be there already.
    pub async fn conclude(&self, kept: Side, deletes: bool) -> UpgradeResult {
        let work = async {
            let stored = self.store.upgrade().await?;
            let mut rollout =
                stored.rollout.clone().ok_or_else(|| self.refuse("no upgrade has begun", ""))?;
            if chosen(rollout.stage) == Some(kept.other()) {
                return Err(self.refuse(
                    "another command has ended the upgrade meanwhile",
                    "run: pgcm upgrade status",
                ));
            }
            let result = self.bring_to_end(&stored, &mut rollout, kept, deletes).await;
            Ok(self.concluded(&rollout, result).await)
        };
        self.ended(self.holding(UPGRADE_LOCK, Box::pin(work)).await)
    }

    async fn bring_to_end(
        &self,
        stored: &Stored,
        rollout: &mut Rollout,
        kept: Side,
        deletes: bool,
    ) -> Result<UpgradeResult, StepError> {
        let has_begun =
            stored.upgrade.as_ref().is_some_and(|it| it.old.system_identifier == rollout.old);
        if has_begun && (chosen(rollout.stage).is_none() || rollout.has_ended()) {
            let upgrade = self.holding(LOCK, self.end(kept)).await?;
            let clean = async {
                // The other cluster is about to stop, so what it keeps does not matter.
                if !rollout.has_ended() {
                    let _ = self.await_clean(&upgrade, kept.other()).await;
                }
                self.await_clean(&upgrade, kept).await
            };
            self.until_signal(clean).await?;
        }
        let first = if kept == Side::New { Stage::Retiring } else { Stage::Discarding };
        self.enter(rollout, chosen(rollout.stage).map_or(first, |_| rollout.stage)).await?;
        if rollout.has_ended() || self.overrides(&Check::UpgradeNodes) {
            self.forget_removed(rollout).await?;
        }
        let was_over = rollout.has_ended();
        match kept {
            Side::New => self.replace_old(rollout).await?,
            Side::Old if was_over => {}
            Side::Old => self.discard_new(rollout).await?,
        }
        self.each(rollout, &rollout.all(), Task::Clean { deletes }).await?;
        self.enter(rollout, if kept == Side::New { Stage::Finished } else { Stage::Aborted })
            .await?;
        if kept == Side::New && !was_over && !rollout.left.is_empty() {
            let words = format!(
                "{} no longer run Postgres, but their PgBouncers still serve clients",
                rollout.left.join(", ")
            );
            self.add([Check::UpgradeNodes.warn(
                words,
                "move those clients, and remove the machines: docs/guides/maintenance.md",
            )]);
        }
        let Rollout { version, usual_port, .. } = *rollout;
        let (words, command) = match kept {
            Side::New => (
                format!(
                    "the upgrade is finished; clients use Postgres {version} at port {usual_port}"
                ),
                "finish",
            ),
            Side::Old => {
                ("the upgrade is aborted; clients use the old cluster".to_owned(), "abort")
            }
        };
        let hint = format!(
            "the data of the {} cluster stays; once you have a backup, run: pgcm upgrade {command} --delete-data",
            kept.other()
        );
        let words = match (was_over, deletes) {
            (true, true) => format!("the data of the {} cluster is deleted", kept.other()),
            (true, false) => format!("nothing was left to do: {words}"),
            (false, _) => words,
        };
        Ok(self.outcome(Exit::Done, words, if deletes || was_over { "" } else { &hint }))
    }

    /// Goes on without the nodes that `pgcm leave` has removed. Any other one may come back with its units.
    async fn forget_removed(&self, rollout: &mut Rollout) -> Result<(), StepError> {
        let hosts = self.store.hosts().await?;
        let mut others =
            Vec::from_iter(rollout.nodes().into_iter().filter(|it| hosts.contains(it)));
        if !others.is_empty() {
            let left = rollout.left.iter().filter(|it| hosts.contains(*it)).cloned().collect();
            let new = Rollout { first: others.remove(0), others, left, ..rollout.clone() };
            self.replace(Some(rollout), &new).await?;
            *rollout = new;
        }
        Ok(())
    }

    /// Does the part of `finish` in which the cluster manager does not act, if a command has stopped there.
    pub async fn end_unmanaged(&self) -> UpgradeResult {
        let done = || {
            self.outcome(
                Exit::Done,
                "the cluster manager acts".to_owned(),
                "run: pgcm upgrade status",
            )
        };
        let stopped = async || {
            Ok::<_, StepError>(
                self.store.upgrade().await?.rollout.filter(|it| it.stage.is_unmanaged()),
            )
        };
        let locked = async {
            let Some(mut rollout) = stopped().await? else { return Ok(done()) };
            let result = self.holding(LOCK, self.rename(&mut rollout)).await;
            Ok(self.concluded(&rollout, result.map(|()| done())).await)
        };
        let work = async {
            let Some(rollout) = stopped().await? else { return Ok(done()) };
            // Otherwise it would keep the locks from an operator who removes that node.
            self.check_nodes(&rollout).await?;
            self.holding(UPGRADE_LOCK, Box::pin(locked)).await
        };
        self.ended(work.await)
    }

    /// Refuses unless all nodes can do their tasks now.
    async fn check_nodes(&self, rollout: &Rollout) -> Result<(), StepError> {
        let absent = self.absences(rollout).await.into_iter();
        self.add(absent.map(|it| Check::UpgradeNodes.refuse(it.reason, "bring that node back")));
        self.passed()
    }

    async fn replace_old(&self, rollout: &mut Rollout) -> Result<(), StepError> {
        if rollout.stage.is_unmanaged() {
            self.holding(LOCK, self.rename(rollout)).await?;
        }
        if rollout.stage == Stage::Returning {
            self.each(rollout, &rollout.nodes(), Task::Watch).await?;
            // An earlier run may have dropped the role.
            let _ = self.name_old_extensions().await;
            self.revoke(rollout).await?;
            self.return_ports(rollout).await?;
            self.enter(rollout, Stage::Cleaning).await?;
        }
        Ok(())
    }

    /// Warns of extensions that `pg_upgrade` has left at their old version. An update can change what they do.
    async fn name_old_extensions(&self) -> Result<(), StepError> {
        let stored = self.store.upgrade().await?;
        let Some((upgrade, view)) = stored.upgrade.zip(stored.active) else { return Ok(()) };
        for database in upgrade.names() {
            let old = "SELECT name FROM pg_available_extensions WHERE installed_version <> default_version ORDER BY 1";
            let names = self.on_primary(&view, database).await?.column(old).await?;
            let words = format!(
                "in database {database}, these extensions have a newer version: {}",
                listed(&names)
            );
            let remedy = "read their release notes, and run for each: ALTER EXTENSION NAME UPDATE";
            self.add((!names.is_empty()).then(|| Check::UpgradeSettings.warn(words, remedy)));
        }
        Ok(())
    }

    /// Stops the old cluster, and gives the running new one to the usual cluster manager, while that does not act.
    async fn rename(&self, rollout: &mut Rollout) -> Result<(), StepError> {
        // Nothing is paused unless all nodes can do their part.
        if rollout.stage == Stage::Retiring
            && let Some(error) = self.absences(rollout).await.pop()
        {
            return Err(error);
        }
        // The operator may have ended that since the last run.
        self.each(rollout, &rollout.all(), Task::Pause).await?;
        if rollout.stage == Stage::Retiring {
            // A load balancer that asks the cluster manager always finds a primary this way.
            self.each(rollout, &self.primary_first(rollout).await?, Task::Retire).await?;
            self.enter(rollout, Stage::Holding).await?;
        }
        if rollout.stage == Stage::Holding {
            self.on_first(rollout, Task::Hold).await?;
            self.enter(rollout, Stage::Adopting).await?;
        }
        let mut nodes = self.primary_first(rollout).await?;
        nodes.retain(|it| !rollout.left.contains(it));
        nodes.reverse();
        self.each(rollout, &nodes, Task::Adopt).await?;
        self.on_first(rollout, Task::Rename).await?;
        self.each(rollout, &nodes, Task::Watch).await?;
        self.each(rollout, &rollout.all(), Task::Release).await?;
        self.enter(rollout, Stage::Returning).await
    }

    async fn discard_new(&self, rollout: &Rollout) -> Result<(), StepError> {
        // The standbys stop first, so that none is promoted.
        let (passive, mut nodes) = (self.store.upgrade().await?.passive, rollout.all());
        nodes.sort_by_key(|node| passive.as_ref().is_some_and(|it| it.primary.name == *node));
        self.each(rollout, &nodes, Task::Discard).await?;
        self.revoke(rollout).await?;
        self.restart_pending().await
    }

    /// Takes the role and the settings from the cluster that clients use.
    async fn revoke(&self, rollout: &Rollout) -> Result<(), StepError> {
        let stored = self.store.upgrade().await?;
        let view = self.published(stored.active.as_ref())?;
        let mut keeps_logical = false;
        for node in [vec![self.login.primary(view)], self.login.standbys(view)].concat() {
            // Without the role, an earlier run has decided this.
            let Ok(sql) = self.login.server(&node).await else { continue };
            keeps_logical |= slots::others_have_logical(&sql).await?;
        }
        let mut nodes = self.primary_first(rollout).await?;
        nodes.retain(|it| rollout.stage == Stage::Discarding || !rollout.left.contains(it));
        self.each(rollout, &nodes, Task::Revoke { keeps_logical }).await
    }
}
