//! Refreshes the materialized views of the passive cluster. That can take hours, so it comes before the lock.

use pgcm_postgres::upgrade::{SWITCH, link, unreplicated};
use pgcm_system::error::chain;

use crate::{
    checks::upgrade::of_state,
    model::{Check, Finding, upgrade::Side},
    operation::{
        driver::pipeline::StepError,
        upgrade::{Upgrader, scratch::LIMIT},
    },
};

impl Upgrader {
    /// Refreshes the views in the cluster `to`, and returns a finding for each one that stays stale. If no switch to that
    /// cluster is possible, this leaves it to the checks to say so.
    pub(super) async fn refresh_views(&self, to: Side) -> Result<Vec<Finding>, StepError> {
        let (stored, mut findings) = (self.store.upgrade().await?, Vec::new());
        let is_wanted = !self.options.dry_run && !self.overrides(&Check::UpgradeViews);
        let upgrade = stored
            .upgrade
            .filter(|it| is_wanted && it.active != to && of_state(Some(it)).is_none());
        let (Some(upgrade), Some(active), Some(passive)) = (upgrade, stored.active, stored.passive)
        else {
            return Ok(findings);
        };
        for database in upgrade.names() {
            let source = self.on_primary(&active, database).await?;
            let views = unreplicated::views(&source).await?;
            if views.is_empty() {
                continue;
            }
            let mut target =
                self.login.open(&self.login.primary(&passive), database, SWITCH).await?;
            link::check_objects(&source).await?;
            self.in_time(link::drain(&source, &target)).await??;
            target.allow(LIMIT).await?;
            for view in views {
                (self.tell)(&format!(
                    "refreshing {} in database {database} of the {to} cluster",
                    view.name
                ));
                if let Err(error) = unreplicated::refresh(&target, &view).await {
                    let words = format!(
                        "the materialized view {} would be stale: {}",
                        view.name,
                        chain(&error)
                    );
                    let refusal = Check::UpgradeViews.refuse(words, "correct the cause");
                    findings.push(refusal.matters_if(upgrade.has_safeguards));
                }
            }
        }
        Ok(findings)
    }
}
