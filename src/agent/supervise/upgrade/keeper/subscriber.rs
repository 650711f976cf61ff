//! The keeper's work on the primary of the passive cluster: its subscriptions, and its slots for the way back.

use std::time::Duration;

use pgcm_postgres::upgrade::{link, slots};
use tokio::time::Instant;

use crate::{
    agent::supervise::upgrade::keeper::{KeepError, Keeper, Round},
    model::upgrade::{Report, Upgrade},
};

/// How often idle slots are advanced. Each time Postgres reads up to half a minute of WAL again.
const ADVANCE: Duration = Duration::from_secs(10);

impl Keeper<'_> {
    /// Enables the subscriptions of the passive cluster, once the other direction has ended. Otherwise changes would
    /// circle.
    pub(super) async fn subscribe(&self, round: &Round<'_>) -> Result<(), KeepError> {
        let Round { sql, stored, upgrade, side } = *round;
        let has_ended = |it: Report| it.switches == upgrade.switches && !it.is_subscribed;
        let start =
            upgrade.start.as_ref().filter(|_| stored.report(side.other()).is_some_and(has_ended));
        let subscriptions = link::subscriptions(sql).await?;
        for one in subscriptions.iter().filter(|it| !it.is_enabled && !it.has_worker) {
            let Some(start) = start else { break };
            link::enable(&self.database(&one.database).await?, sql.parse(start)?).await?;
        }
        let works =
            |name: &&str| subscriptions.iter().any(|it| it.database == *name && it.has_worker);
        let stalled = upgrade.names().into_iter().find(|name| !works(name));
        stalled.map_or(Ok(()), |name| Err(KeepError::Stalled(name.to_owned())))
    }

    /// Recreates and advances the passive cluster's slots. That is safe: they are needed only from the next switch on.
    pub(super) async fn keep_way_back(
        &mut self,
        upgrade: &Upgrade,
        missing: &[(&str, String)],
    ) -> Result<(), KeepError> {
        for (database, slot) in missing {
            slots::create(&self.database(database).await?, slot).await?;
        }
        if self.done.advanced_at.is_none_or(|at| at.elapsed() >= ADVANCE) {
            self.done.advanced_at = Some(Instant::now());
            for database in upgrade.names() {
                slots::advance(&self.database(database).await?, None).await?;
            }
        }
        Ok(())
    }
}
