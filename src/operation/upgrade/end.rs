//! `pgcm upgrade finish` and `abort`. The supervises remove everything, each as soon as its Postgres runs.

use std::time::Duration;

use crate::{
    exit::Exit,
    model::{
        LOCK,
        upgrade::{Report, Side, State, UPGRADE_LOCK, Upgrade},
    },
    operation::{
        driver::pipeline::{Leftover, StepError},
        upgrade::{UpgradeResult, Upgrader, prepare::silent},
    },
    store::upgrade::Stored,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Ends the upgrade with clients on the side `kept`. They must be there already.
pub async fn run(upgrader: &Upgrader, kept: Side) -> UpgradeResult {
    let work = async {
        let upgrade = upgrader.holding(LOCK, upgrader.end(kept)).await?;
        upgrader.until_signal(async { Ok(upgrader.await_cleanup(&upgrade).await) }).await
    };
    upgrader.ended(upgrader.holding(UPGRADE_LOCK, Box::pin(work)).await)
}

impl Upgrader {
    /// Marks the upgrade as finished or aborted, if clients are on the side `kept`.
    pub(super) async fn end(&self, kept: Side) -> Result<Upgrade, StepError> {
        let refuse = |words: &str, remedy: &str| Err(self.refuse(words, remedy));
        let stored = self.store.upgrade().await?;
        let Some(upgrade) = stored.upgrade.clone() else {
            return refuse("no upgrade has begun", "");
        };
        let is_replaced = stored
            .active
            .as_ref()
            .is_some_and(|it| upgrade.side_of(&it.system_identifier).is_none());
        match upgrade.active {
            // No supervise would answer for it.
            _ if upgrade.has_ended() && is_replaced => refuse(
                "the upgrade has ended, and the present cluster had no part in it",
                "if a dump has brought the guard back, remove it by hand: docs/guides/upgrade.md",
            ),
            Side::New if kept == Side::Old => {
                refuse("clients use the new cluster", "run: pgcm upgrade finish")
            }
            Side::Old if kept == Side::New => refuse(
                "clients use the old cluster",
                "run `pgcm upgrade switch` first, or: pgcm upgrade abort",
            ),
            // A backup that was restored since then may have the guard again. The second write wakes the supervise.
            _ if upgrade.has_ended() => {
                self.store.put_report(&stored, kept, &Report::default()).await?;
                self.store.put_upgrade(&stored, &upgrade, false).await?;
                Ok(upgrade)
            }
            _ => {
                let state = if kept == Side::New { State::Finished } else { State::Aborted };
                self.update(&upgrade, |it| (it.state, it.announced) = (state, None)).await
            }
        }
    }

    /// Waits until one `side` has removed what the `upgrade` had added.
    pub(super) async fn await_clean(&self, upgrade: &Upgrade, side: Side) -> Result<(), StepError> {
        let missing = |stored: &Stored| {
            let why = match stored.report(side) {
                Some(report) if report.is_clean => return None,
                // It has never run, and has only its directory.
                None if side != upgrade.active && stored.passive.is_none() => return None,
                report => report.and_then(|it| it.problem).unwrap_or_else(|| silent(side)),
            };
            Some(format!("the {side} cluster still has slots and the guard: {why}"))
        };
        self.until((POLL_INTERVAL, self.options.verify_timeout), missing).await.map(drop)
    }

    /// Waits until both clusters have removed what the upgrade had added, and reports what is left.
    async fn await_cleanup(&self, upgrade: &Upgrade) -> UpgradeResult {
        let (active, passive) = (upgrade.active, upgrade.active.other());
        let mut leftovers = Vec::new();
        for side in [active, passive] {
            if let Err(error) = self.await_clean(upgrade, side).await {
                leftovers.push(Leftover::new(
                    error.reason,
                    "its supervise removes them as soon as it can",
                ));
            }
        }
        let exit = if leftovers.is_empty() { Exit::Done } else { Exit::ManualAction };
        let words = format!("the upgrade is {}; clients use the {active} cluster", upgrade.state);
        let hint = match active {
            Side::New => {
                "stop the old cluster; docs/guides/upgrade-prepare.md says what else is left"
                    .to_owned()
            }
            Side::Old => format!(
                "stop and delete the new cluster, which began in {}; docs/guides/upgrade-prepare.md says what else is left",
                upgrade.directory
            ),
        };
        UpgradeResult { leftovers, ..self.outcome(exit, words, &hint) }
    }
}
