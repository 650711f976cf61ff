//! The keeper's work on the [spare slot](pgcm_postgres::upgrade::spare) of its node. It can take minutes, so it runs beside
//! the keeper's loop.

use std::{collections::BTreeSet, time::Duration};

use pgcm_postgres::{
    lsn::Lsn,
    upgrade::{Answer, spare},
};
use slog::{info, warn};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    agent::supervise::upgrade::keeper::{KeepError, Keeper, Round, Trouble, subscriber::ADVANCE},
    model::upgrade::{Report, State},
};

/// How far the primary's slot stays behind at least. A standby that lags by more may have to make its own one again.
const HEAD_START: Duration = Duration::from_secs(60);
/// Between two runs while slots are being made.
const SOON: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct SpareWork {
    /// At most one run. It ends when this is dropped.
    running: JoinSet<Answer<()>>,
    trouble: Trouble,
    /// On a primary: the position that its slot may have, the next such position, and since when that is safe.
    positions: Option<(Lsn, Lsn, Instant)>,
    /// `None` until this primary misses its slots. Then the times at which the passive cluster has reported to be idle.
    reports: Option<BTreeSet<String>>,
}

impl SpareWork {
    /// Whether the primary with this `report` waits for the passive cluster before it makes its slots again.
    pub(super) fn is_waiting(&self, report: &Report) -> bool {
        self.reports.is_some() && report.whole_timeline != report.timeline
    }

    /// A position that has been `safe` for [`HEAD_START`].
    fn held_back(&mut self, safe: Lsn) -> Lsn {
        let (allowed, next, since) = self.positions.get_or_insert((Lsn(0), safe, Instant::now()));
        if since.elapsed() >= HEAD_START {
            (*allowed, *next, *since) = (*next, safe, Instant::now());
        }
        *allowed
    }
}

impl Keeper<'_> {
    /// Begins the next run on the spare slot, if the last one has ended.
    pub(super) async fn keep_spare(
        &mut self,
        round: &Round<'_>,
        is_primary: bool,
    ) -> Result<(), KeepError> {
        let Round { sql, stored, upgrade, side } = *round;
        if upgrade.broken.is_some() {
            self.done.spare = SpareWork::default();
            return Ok(spare::drop_all(sql).await?);
        }
        let (report, work) = (stored.report(side).unwrap_or_default(), &mut self.done.spare);
        if let Some(Ok(ended)) = work.running.try_join_next()
            && let Some(words) = work.trouble.news(&ended)
        {
            warn!(self.upgrades.log, "cannot keep the spare slot of the major upgrade, trying again";
                "event" => "upgrade.spare.fail", "error" => words);
        }
        let Some(slot) =
            upgrade.spare(side).filter(|_| report.keeps_slots && work.running.is_empty())
        else {
            return Ok(());
        };
        let start =
            upgrade.start.as_ref().filter(|_| side == upgrade.active).map(|it| sql.parse(it));
        let safe = start.transpose()?.unwrap_or(Lsn(0)).max(Lsn(report.measured.confirmed));
        let safe = if is_primary { work.held_back(safe) } else { safe };
        let mut databases = sql.databases().await?.into_iter().map(|(name, _)| name);
        let without_tables = databases.find(|it| !upgrade.names().contains(&it.as_str()));
        let database = slot.database(sql).await?.or(without_tables);
        let postgres = self.upgrades.postgres.clone();
        // Until then the primary's own slots keep the catalog, and the copies need its free ones.
        let has_begun = upgrade.state != State::Preparing;
        self.done.spare.running.spawn(async move {
            let keep = async {
                let mut sql = postgres.for_upgrade(database.as_deref()).await?;
                sql.allow(LIMIT).await?;
                if !is_primary {
                    slot.keep_on_standby(&sql, safe).await?;
                    return slot.exists(&sql).await;
                }
                spare::help_standbys(&sql).await?;
                if has_begun {
                    slot.keep_on_primary(&sql, safe).await?;
                }
                Ok(has_begun)
            };
            let is_settled = keep.await;
            sleep(if matches!(is_settled, Ok(false)) { SOON } else { ADVANCE }).await;
            is_settled.map(drop)
        });
        Ok(())
    }

    /// Makes the `missing` slots of the active cluster from the spare one, now or soon. Returns why it never can.
    pub(super) async fn restore_slots(
        &mut self,
        round: &Round<'_>,
        missing: &[(&str, String)],
        report: &mut Report,
    ) -> Result<Option<&'static str>, KeepError> {
        let (Round { sql, stored, upgrade, side }, work) = (*round, &mut self.done.spare);
        let spare = match upgrade.spare(side) {
            Some(spare) if spare.exists(sql).await? => spare,
            _ => {
                return Ok(Some(
                    "by a failover or because it kept more WAL than max_slot_wal_keep_size",
                ));
            }
        };
        // Until the copy runs, nobody applies anything.
        if report.whole_timeline != report.timeline && stored.passive.is_some() {
            let reports = work.reports.get_or_insert_default();
            let Some(Report { measured, .. }) =
                stored.report(side.other()).filter(|it| it.switches == upgrade.switches)
            else {
                return Ok(None);
            };
            reports.insert(measured.idle_at);
            // The first report may be older than the failover, and the second may lack changes that were on their way.
            if reports.len() < 3 {
                return Ok(None);
            }
            let inherited = spare::inherited(sql, report.timeline, report.whole_timeline).await?;
            if inherited.is_none_or(|it| it < Lsn(measured.applied)) {
                return Ok(Some("by a failover that has lost commits which the other cluster has"));
            }
            // etcd must know this before the subscribers go on. Afterwards they are beyond that position by right.
            report.whole_timeline = report.timeline;
            return Ok(None);
        }
        for (database, slot) in missing {
            spare.restore(&self.database(database).await?, slot).await?;
        }
        info!(self.upgrades.log, "made the slots of the major upgrade again, from the spare one";
            "event" => "upgrade.slot.restore");
        Ok(None)
    }
}
