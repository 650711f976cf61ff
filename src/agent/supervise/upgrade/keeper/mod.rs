//! Makes this node's Postgres as the state of the upgrade says: its fence, its subscriptions and its slots.
//!
//! Only this loop changes them, one after the other. It learns that Postgres is the primary before it reads etcd. So it
//! never opens a fence, or advances a slot, for a state that is older than one it or an earlier primary has acted on.

mod spare;
mod subscriber;

use std::{collections::BTreeMap, convert::Infallible, error::Error, time::Duration};

use pgcm_postgres::upgrade::{Sql, SqlError, fence, link, slots, spare::Spare, transactions};
use pgcm_system::{clock, error::chain};
use slog::{error, info, warn};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::{
    agent::supervise::upgrade::{
        POLL, Part, Upgrades, failing::Failing, keeper::spare::SpareWork, lag::Trend,
    },
    manager::ManagerError,
    model::upgrade::{Intent, Measured, Report, SHARED, Side, State, Stuck, Upgrade},
    store::{Store, StoreError, upgrade::Stored},
};

/// Limit for work on slots and subscriptions.
const SLOW: Duration = Duration::from_secs(20);
/// How often this node's report on the upgrade is written to etcd if only its numbers change.
const REPORT: Duration = Duration::from_secs(5);
/// A report names at most so many databases that are stuck.
const NAMED: usize = 20;

#[derive(Debug, thiserror::Error)]
enum KeepError {
    #[error(transparent)]
    Sql(#[from] SqlError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot tell the cluster manager to leave the slots of the upgrade alone")]
    Manager(#[source] ManagerError),
    #[error(
        "the prepared transaction {0} could commit after the switch; commit it, or roll it back"
    )]
    Prepared(String),
    #[error(
        "database {0} applies no replicated changes at the moment; if that lasts, the log of Postgres there says why"
    )]
    Stalled(String),
    #[error("{0}")]
    Stuck(Stuck),
    #[error(
        "after a failover, replication waits for supervise (pgcm's daemon) on the other cluster's primary to report \
         which commits that cluster has"
    )]
    Unheard,
}

/// The loop that gives this node's Postgres the fence, subscriptions and slots that the upgrade needs.
pub(super) struct Keeper<'a> {
    upgrades: &'a Upgrades,
    store: &'a Store,
    session: Option<Sql>,
    /// The work that this node has done in its role since the last switch.
    done: Done,
    trouble: Trouble,
}

/// The error of the last pass of a loop.
#[derive(Default)]
struct Trouble(Option<String>);

impl Trouble {
    /// Notes the `result` of a pass. Returns the words for its error, unless the pass before had the same.
    fn news<T>(&mut self, result: &Result<T, impl Error + 'static>) -> Option<&String> {
        let before =
            std::mem::replace(&mut self.0, result.as_ref().err().map(|it| chain(it).to_string()));
        self.0.as_ref().filter(|_| self.0 != before)
    }
}

/// What this node need not do again until the next switch or promotion.
#[derive(Default)]
struct Done {
    /// What this record is valid for: the start time of the upgrade, its number of switches, and the timeline.
    era: (String, u32, Option<u32>),
    has_evicted: bool,
    keeps_slots: bool,
    advanced_at: Option<Instant>,
    reported_at: Option<Instant>,
    trend: Trend,
    /// By the name of the database.
    failing: BTreeMap<String, Failing>,
    /// The end of the log of Postgres, and when it was read.
    log: Option<(Instant, String)>,
    spare: SpareWork,
}

/// What one pass of the [`Keeper`] works with: a session, the upgrade's state in etcd, and this cluster's side.
#[derive(Clone, Copy)]
struct Round<'a> {
    sql: &'a Sql,
    stored: &'a Stored,
    upgrade: &'a Upgrade,
    side: Side,
}

/// When the [`Keeper`] next compares Postgres with the state of the upgrade.
enum Next {
    /// At the next change in etcd, or after [`POLL`]. Clients may be waiting.
    Watch,
    Poll,
    /// Nothing is left to do until the state changes.
    Rest,
}

impl<'a> Keeper<'a> {
    /// Keeps the cluster manager from dropping the slots with these `names`, and no others.
    async fn keep_slots(&self, names: &[String]) -> Result<(), KeepError> {
        let Some(manager) = self.upgrades.manager.capabilities().keep_slots else { return Ok(()) };
        manager.keep_slots(names).await.map_err(KeepError::Manager)
    }

    pub(super) fn new(upgrades: &'a Upgrades, store: &'a Store) -> Self {
        Self { upgrades, store, session: None, done: Done::default(), trouble: Trouble::default() }
    }

    /// Keeps Postgres in line with the state in etcd whenever this node has a part in an upgrade. It never ends.
    pub(super) async fn run(mut self, mut parts: watch::Receiver<Part>) -> Infallible {
        let (store, upgrades, wake) = (self.store, self.upgrades, Notify::new());
        loop {
            if parts.borrow_and_update().is_some() {
                tokio::select! {
                    never = store.wake_on_change(SHARED, &wake, &upgrades.log) => match never {},
                    () = self.repeat(&wake) => self.session = None,
                }
                upgrades.gauges.stuck.set(0);
                upgrades.gauges.lag.set(0);
                upgrades.gauges.retained.set(0);
            }
            if parts.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Brings Postgres in line with the upgrade's state in etcd again and again, until this node has no part left.
    async fn repeat(&mut self, wake: &Notify) {
        loop {
            let next = Box::pin(self.round()).await;
            if let Some(words) = self.trouble.news(&next) {
                warn!(self.upgrades.log, "cannot do this node's part of the major upgrade, trying again";
                    "event" => "upgrade.keep.fail", "error" => words);
            }
            match next {
                Ok(Next::Rest) => return,
                Ok(Next::Poll) => sleep(POLL).await,
                Ok(Next::Watch) | Err(_) => drop(tokio::time::timeout(POLL, wake.notified()).await),
            }
        }
    }

    /// Reads the state of the upgrade, and does this node's part of it once.
    async fn round(&mut self) -> Result<Next, KeepError> {
        let sql = match self.session.take().filter(|_| !self.upgrades.postgres.has_seen_shutdown())
        {
            Some(sql) => sql,
            None => {
                let sql = self.upgrades.postgres.for_upgrade(None).await?;
                fence::take_charge(&sql).await?;
                sql
            }
        };
        let (timeline, identifier) = tokio::try_join!(sql.timeline(), sql.system_identifier())?;
        let stored = self.store.upgrade().await?;
        let Some((upgrade, side)) =
            stored.upgrade.as_ref().and_then(|it| Some((it, it.side_of(&identifier)?)))
        else {
            return Ok(Next::Rest);
        };
        let round = Round { sql: &sql, stored: &stored, upgrade, side };
        let era = (upgrade.started_at.clone(), upgrade.switches, timeline);
        if self.done.era != era {
            self.done = Done { era, ..Done::default() };
        }
        if upgrade.has_ended() {
            self.done.spare = SpareWork::default();
        }
        let next = match timeline {
            Some(timeline) => self.as_primary(&round, timeline).await?,
            None => self.as_standby(&round).await?,
        };
        self.session = Some(sql);
        Ok(next)
    }

    /// Does a standby's part of the upgrade once: keeps its spare slot, and drops slots that are no longer needed.
    async fn as_standby(&mut self, round: &Round<'_>) -> Result<Next, KeepError> {
        let gauges = &self.upgrades.gauges;
        [&gauges.fenced, &gauges.stuck, &gauges.lag, &gauges.retained]
            .iter()
            .for_each(|it| it.set(0));
        if round.upgrade.has_ended() {
            slots::drop_all(round.sql).await?;
        } else if round.stored.announced().is_none() {
            slots::drop_outdated(round.sql).await?;
            self.keep_spare(round, false).await?;
        }
        Ok(if round.is_clean() { Next::Rest } else { Next::Poll })
    }

    /// Does a primary's part once: admits or locks out clients, keeps up replication or cleans up, and reports to etcd.
    async fn as_primary(&mut self, round: &Round<'_>, timeline: u32) -> Result<Next, KeepError> {
        let Round { stored, upgrade, side, .. } = *round;
        if round.is_clean() {
            return Ok(Next::Rest);
        }
        let before = stored.report(side).unwrap_or_default();
        // Two promotions can take the same number.
        let is_rival = before.timeline == timeline && before.node != self.upgrades.node;
        let mut report = Report {
            node: self.upgrades.node.clone(),
            timeline,
            switches: upgrade.switches,
            ready_for: stored.announced().cloned(),
            awaits: stored
                .intent
                .as_ref()
                .filter(|_| side != upgrade.active)
                .map(|it| it.attempt.clone()),
            whole_timeline: if is_rival { 0 } else { before.whole_timeline },
            keeps_slots: self.done.keeps_slots,
            is_subscribed: before.is_subscribed || before.switches != upgrade.switches,
            is_clean: false,
            suspends_replication: false,
            stuck: Vec::new(),
            problem: None,
            measured: before.measured.clone(),
        };
        let result = match self.fence(round, timeline).await {
            Ok(()) if report.ready_for.is_some() || stored.intent.is_some() => Ok(()),
            Ok(()) if upgrade.has_ended() => self.clean(round, &mut report).await,
            Ok(()) => self.replicate(round, &mut report).await,
            failed => failed,
        };
        // After the fence, for which clients may be waiting.
        if upgrade.has_safeguards && side == upgrade.active && !upgrade.has_ended() {
            report.suspends_replication =
                link::keep_from_confirming(round.sql).await.unwrap_or(before.suspends_replication);
        }
        report.problem = result.as_ref().err().map(|error| chain(error).to_string());
        self.upgrades.gauges.stuck.set(report.stuck.len().try_into().unwrap_or(i64::MAX));
        report.stuck.truncate(NAMED);
        let is_due = self.done.reported_at.is_none_or(|at| at.elapsed() >= REPORT);
        if is_due || report != (Report { measured: report.measured.clone(), ..before }) {
            self.store.put_report(stored, side, &report).await?;
            self.done.reported_at = Some(Instant::now());
        }
        match result {
            Ok(()) | Err(KeepError::Stalled(_) | KeepError::Stuck(_) | KeepError::Unheard) => {
                Ok(Next::Watch)
            }
            Err(error) => Err(error),
        }
    }

    /// Locks clients out of the passive cluster, and during a switch out of the active one. Otherwise lets them in.
    async fn fence(&mut self, round: &Round<'_>, timeline: u32) -> Result<(), KeepError> {
        let (Round { sql, stored, upgrade, side }, log) = (*round, &self.upgrades.log);
        let intent = stored.intent.as_ref().filter(|_| side == upgrade.active);
        if side == upgrade.active && intent.is_none() {
            let limits = upgrade.databases.iter().map(|it| (&*it.name, it.connection_limit));
            if fence::open(sql, &Vec::from_iter(limits)).await? {
                info!(log, "clients may use this cluster"; "event" => "upgrade.fence.open");
            }
            self.upgrades.gauges.fenced.set(0);
            return Ok(());
        }
        self.upgrades.gauges.fenced.set(intent.is_some().into());
        let names = upgrade.names();
        if fence::close(sql, &names, upgrade.has_safeguards).await? {
            info!(log, "clients may not use this cluster"; "event" => "upgrade.fence.close");
            self.done.has_evicted = false;
        }
        match intent {
            // A session on a standby outlives its promotion.
            None if !self.done.has_evicted => {
                fence::evict(sql, &names, false).await?;
                self.done.has_evicted = true;
            }
            Some(Intent { attempt, fenced: None }) => {
                fence::evict(sql, &names, true).await?;
                if let Some(name) = fence::prepared_transactions(sql).await?.pop() {
                    return Err(KeepError::Prepared(name));
                }
                link::seal(sql).await?;
                let fenced = Some((self.upgrades.node.clone(), timeline));
                self.store.put_intent(stored, &Intent { attempt: attempt.clone(), fenced }).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// A session in the database `name`, with time for slow work.
    async fn database(&self, name: &str) -> Result<Sql, SqlError> {
        let mut sql = self.upgrades.postgres.for_upgrade(Some(name)).await?;
        sql.allow(SLOW).await.map(|()| sql)
    }

    /// Measures the lag for the `report`, and keeps the slots and subscriptions of this side in order.
    async fn replicate(&mut self, round: &Round<'_>, report: &mut Report) -> Result<(), KeepError> {
        let (upgrade, gauges) = (round.upgrade, &self.upgrades.gauges);
        let is_active = round.side == upgrade.active;
        let found = slots::list(round.sql).await?;
        let lag_bytes =
            found.iter().filter(|_| is_active).map(|it| it.lag_bytes).max().unwrap_or(0);
        let retained_bytes = found.iter().map(|it| it.retained_bytes).max().unwrap_or(0);
        let has_begun = upgrade.state != State::Preparing
            || (upgrade.new.is_some() && found.iter().all(|it| it.has_subscriber));
        let lag_bytes_per_second = self.done.trend.add(Instant::now(), lag_bytes, has_begun);
        let (at, next_transaction) = (clock::now_rfc3339(), transactions::next(round.sql).await?);
        let is_usable = |slot: &String| found.iter().any(|it| it.name == *slot && !it.is_lost);
        let missing = Vec::from_iter(upgrade.slots().filter(|(_, slot)| !is_usable(slot)));
        let slowest = found.iter().map(|it| it.confirmed.0).min().filter(|_| missing.is_empty());
        let confirmed = slowest.unwrap_or(report.measured.confirmed);
        if missing.is_empty() {
            report.whole_timeline = report.timeline;
        }
        report.measured = Measured {
            at,
            retained_bytes,
            lag_bytes,
            lag_bytes_per_second,
            next_transaction,
            confirmed,
            ..report.measured.clone()
        };
        gauges.lag.set(lag_bytes.cast_signed());
        gauges.retained.set(retained_bytes.cast_signed());
        if is_active {
            self.publish(round, &missing, report).await?;
        }
        if !self.done.keeps_slots {
            let spare = upgrade.spare(round.side).into_iter().flat_map(Spare::names);
            let names = Vec::from_iter(upgrade.slots().map(|(_, slot)| slot).chain(spare));
            self.keep_slots(&names).await?;
            (self.done.keeps_slots, report.keeps_slots) = (true, true);
        }
        if missing.is_empty() || upgrade.broken.is_some() {
            self.keep_spare(round, true).await?;
        }
        if !is_active {
            self.store.delete_outdated_view(round.stored).await?;
            report.is_subscribed = true;
            let subscribed = self.subscribe(round, report).await;
            self.keep_way_back(upgrade, &missing).await?;
            subscriber::advance_transactions(round).await?;
            subscribed?;
        }
        if self.done.spare.is_waiting(report) { Err(KeepError::Unheard) } else { Ok(()) }
    }

    /// Disables the subscriptions of the active cluster. If a slot is `missing` there, and no spare one can replace it,
    /// changes are lost, so the upgrade is broken.
    async fn publish(
        &mut self,
        round: &Round<'_>,
        missing: &[(&str, String)],
        report: &mut Report,
    ) -> Result<(), KeepError> {
        let Round { sql, stored, upgrade, side } = *round;
        let subscriptions = link::subscriptions(sql).await?;
        for one in subscriptions.iter().filter(|it| it.is_enabled) {
            link::disable(&self.database(&one.database).await?, true).await?;
        }
        report.is_subscribed = subscriptions.iter().any(|it| it.is_enabled || it.worker.is_some());
        let Some((database, slot)) =
            missing.first().filter(|_| upgrade.start.is_some() && upgrade.broken.is_none())
        else {
            return Ok(());
        };
        let Some(cause) = self.restore_slots(round, missing, report).await? else { return Ok(()) };
        let why =
            format!("the {side} cluster has lost the slot {slot} of database {database}, {cause}");
        error!(self.upgrades.log, "the major upgrade is broken; clients are not affected";
            "event" => "upgrade.slot.lose", "reason" => &why);
        self.store
            .put_upgrade(stored, &Upgrade { broken: Some(why), ..upgrade.clone() }, false)
            .await?;
        Ok(())
    }

    /// Removes all that the upgrade has added to this cluster.
    async fn clean(&self, round: &Round<'_>, report: &mut Report) -> Result<(), KeepError> {
        slots::drop_all(round.sql).await?;
        // A database may be a copy of one that has the guard.
        let mut removed = Ok(());
        for (database, _) in round.sql.databases().await? {
            // A locked table in one database must not keep the guard in the others.
            removed = removed.and(link::remove(&self.database(&database).await?).await);
        }
        removed?;
        // Nobody looks again, so a failover must not bring it back.
        link::seal(round.sql).await?;
        self.keep_slots(&[]).await?;
        info!(self.upgrades.log, "removed what the major upgrade had added"; "event" => "upgrade.clean.end");
        let measured = Measured { at: clock::now_rfc3339(), ..Measured::default() };
        *report = Report {
            is_clean: true,
            is_subscribed: false,
            keeps_slots: false,
            measured,
            ..report.clone()
        };
        Ok(())
    }
}

impl Round<'_> {
    /// Whether the upgrade has ended, and this side has removed all that it had added.
    fn is_clean(&self) -> bool {
        self.upgrade.has_ended() && self.stored.report(self.side).is_some_and(|it| it.is_clean)
    }
}
