//! The keeper's work on the primary of the passive cluster: its subscriptions, and its slots for the way back.

use std::time::Duration;

use pgcm_postgres::{
    lsn::Lsn,
    upgrade::{
        Sql, failure,
        link::{self, Subscription},
        slots, transactions,
    },
};
use slog::warn;
use tokio::time::Instant;

use crate::{
    agent::supervise::upgrade::{
        failing::Failing,
        keeper::{KeepError, Keeper, NAMED, Round},
    },
    model::upgrade::{Measured, Report, Stuck, Upgrade},
};

/// How often the log of Postgres is read while a subscription fails.
const LOG: Duration = Duration::from_secs(2);
/// How often idle slots are advanced. Each time Postgres reads up to half a minute of WAL again.
pub(super) const ADVANCE: Duration = Duration::from_secs(10);

impl Keeper<'_> {
    /// Enables the subscriptions of the passive cluster, once the other direction has ended. Otherwise changes would
    /// circle. Enters those that keep failing in the `report`.
    pub(super) async fn subscribe(
        &mut self,
        round: &Round<'_>,
        report: &mut Report,
    ) -> Result<(), KeepError> {
        let Round { sql, stored, upgrade, side } = *round;
        let active = stored.report(side.other()).filter(|it| it.switches == upgrade.switches);
        let is_suspended = active.as_ref().is_some_and(|it| it.suspends_replication);
        let start = upgrade
            .start
            .as_ref()
            .filter(|_| !is_suspended && active.is_some_and(|it| !it.is_subscribed));
        let subscriptions = link::subscriptions(sql).await?;
        let positions = subscriptions.iter().filter_map(|it| it.position.parse::<Lsn>().ok());
        let (applied, measured) = (positions.max().map_or(0, |it| it.0), &mut report.measured);
        let is_busy = subscriptions.iter().any(|it| it.is_applying || it.blocker.is_some());
        if applied == measured.applied && !is_busy {
            measured.idle_at.clone_from(&measured.at);
        }
        measured.applied = applied;
        for one in &subscriptions {
            if is_suspended && one.is_enabled {
                link::disable(&self.database(&one.database).await?, false).await?;
            } else if let Some(start) = start.filter(|_| !one.is_enabled && one.worker.is_none()) {
                link::enable(&self.database(&one.database).await?, sql.parse(start)?).await?;
            }
            report.stuck.extend(self.stuck(sql, one).await);
        }
        let known = stored.report(side).unwrap_or_default().stuck;
        for stuck in report.stuck.iter().take(NAMED).filter(|it| !known.contains(it)) {
            warn!(self.upgrades.log, "replication of the major upgrade is stuck; clients are not affected";
                "event" => "upgrade.apply.fail", "database" => &stuck.database, "table" => &stuck.table, "error" => &stuck.error);
        }
        let works = |name: &&str| {
            subscriptions.iter().any(|it| it.database == *name && it.worker.is_some())
        };
        match (report.stuck.first(), upgrade.names().into_iter().find(|name| !works(name))) {
            (Some(stuck), _) => Err(KeepError::Stuck(stuck.clone())),
            (None, Some(name)) if !is_suspended => Err(KeepError::Stalled(name.to_owned())),
            _ => Ok(()),
        }
    }

    /// Why `subscription` does not get further, if it keeps failing.
    async fn stuck(&mut self, sql: &Sql, subscription: &Subscription) -> Option<Stuck> {
        let (now, database) = (Instant::now(), subscription.database.clone());
        let seen = self
            .done
            .failing
            .entry(database.clone())
            .or_insert_with(|| Failing::new(now, subscription));
        if !seen.add(now, subscription) {
            return None;
        }
        if let Some(pid) = subscription.blocker {
            return Some(Stuck {
                database,
                table: None,
                error: Some(format!("it waits for a lock of PID {pid}")),
            });
        }
        if self.done.log.as_ref().is_none_or(|(at, _)| at.elapsed() >= LOG) {
            // Without the log, the report still names the database.
            self.done.log = Some((now, failure::log(sql).await.unwrap_or_default()));
        }
        let found = failure::last(&self.done.log.as_ref()?.1, &subscription.origin);
        let (error, table) = found.map_or((None, None), |it| (Some(it.message), it.table));
        Some(Stuck { database, table, error })
    }

    /// Recreates and advances the passive cluster's slots. That is safe: they are needed only from the next switch on.
    pub(super) async fn keep_way_back(
        &mut self,
        upgrade: &Upgrade,
        missing: &[(&str, String)],
    ) -> Result<(), KeepError> {
        for (database, slot) in missing {
            slots::create(&self.database(database).await?, slot, upgrade.has_safeguards).await?;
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

/// Uses up some of the transaction IDs that the active cluster is ahead by, so that a switch has few left to do. While
/// replication lags, it will use many of them itself.
pub(super) async fn advance_transactions(round: &Round<'_>) -> Result<(), KeepError> {
    let active = round.stored.report(round.side.other()).unwrap_or_default().measured;
    if round.upgrade.has_safeguards && active.lag_bytes <= Measured::LITTLE_BYTES {
        transactions::advance(round.sql, active.next_transaction).await?;
    }
    Ok(())
}
