//! `pgcm upgrade start`, and what `finish` and `abort` do after it. They send tasks to root on each node, and note in etcd
//! how far all nodes have come. Each task can be repeated, so the next command goes on where one has died.

pub mod conclude;
mod needs;
mod nodes;
mod restarts;
pub mod start;
mod tasks;

use crate::{
    exit::Exit,
    model::rollout::{Rollout, Stage},
    operation::{
        driver::pipeline::StepError,
        restart::Watcher,
        upgrade::{UpgradeResult, Upgrader},
    },
    store::Swap,
};

/// One of these commands.
pub struct Coordinator<'a> {
    pub upgrader: &'a Upgrader,
    /// For the rolling restarts.
    pub watcher: &'a dyn Watcher,
    /// The name of this machine.
    pub node: String,
    /// As for `pgcm restart`.
    pub may_lack_synchronous: bool,
}

impl std::ops::Deref for Coordinator<'_> {
    type Target = Upgrader;

    fn deref(&self) -> &Upgrader {
        self.upgrader
    }
}

impl Coordinator<'_> {
    /// Replaces the rollout in etcd, if that is still the `known` one.
    async fn replace(&self, known: Option<&Rollout>, new: &Rollout) -> Result<(), StepError> {
        let stored = self.store.upgrade().await?;
        if stored.rollout.as_ref() != known
            || self.store.put_rollout(&stored, new).await? == Swap::Changed
        {
            return Err(StepError::failed("another command has changed the upgrade meanwhile"));
        }
        Ok(())
    }

    /// Notes that the `rollout` has come to `stage`, and says what happens there.
    async fn enter(&self, rollout: &mut Rollout, stage: Stage) -> Result<(), StepError> {
        let has_moved = rollout.has_moved || (stage == Stage::Retiring && !rollout.left.is_empty());
        let new = Rollout { stage, has_moved, failure: None, ..rollout.clone() };
        self.replace(Some(rollout), &new).await?;
        if let Some((_, words)) = stage.work().filter(|_| stage != Stage::Adopting) {
            (self.tell)(words);
        }
        *rollout = new;
        Ok(())
    }

    /// The result of a command that has brought the `rollout` this far. etcd gets the reason of a failure.
    async fn concluded(
        &self,
        rollout: &Rollout,
        result: Result<UpgradeResult, StepError>,
    ) -> UpgradeResult {
        let result = self.ended(result);
        let Some((command, _)) =
            rollout.stage.work().filter(|_| ![Exit::Done, Exit::Locked].contains(&result.exit))
        else {
            return result;
        };
        let refusal =
            result.findings.iter().find(|it| it.refuses()).map(|it| it.finding.message.clone());
        let failure = refusal.or(Some(result.message.clone()));
        // The operator may still see the result.
        let _ = self.replace(Some(rollout), &Rollout { failure, ..rollout.clone() }).await;
        let (exit, state) = match rollout.stage.is_unmanaged() {
            true => (Exit::ManualAction, "the cluster may have no automatic failover now"),
            false => (result.exit, "clients are not affected"),
        };
        let or_abort = if command == "start" { ", or: pgcm upgrade abort" } else { "" };
        let hint =
            format!("{state}; remove the cause, and run `pgcm upgrade {command}` again{or_abort}");
        UpgradeResult { exit, exit_code: exit as u8, hint, ..result }
    }

    /// The result of a command that has only made this `plan`.
    pub fn planned(&self, plan: Vec<String>) -> UpgradeResult {
        let words = "nothing prevents it; this was a dry run, and nothing was changed".to_owned();
        UpgradeResult { plan, ..self.outcome(Exit::Done, words, "") }
    }
}
