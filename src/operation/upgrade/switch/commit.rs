//! The steps of a switch during which clients wait.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use pgcm_postgres::upgrade::{Sql, link, schema, survey};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    model::{
        ClusterView,
        format::encode,
        upgrade::{INTENT, Intent, SHARED, Upgrade},
    },
    operation::{
        driver::{
            pipeline::{Leftover, StepError, StepErrorKind, earlier},
            run::Run,
        },
        held_clients::HeldClients,
        upgrade::{
            still_running,
            switch::{Checked, Pair, Switch, check::is_open},
        },
    },
    store::{Swap, upgrade::Stored},
};

/// The name of the step that locks clients out of the source. From then on, a proxy that starts holds clients too.
pub(super) const FENCE: &str = "fence";

/// Interval between two checks whether a cluster admits clients, while they wait.
const SOON: Duration = Duration::from_millis(3);
/// Interval between two checks during a switch after something has failed, or if a watch of etcd says nothing.
const AGAIN: Duration = Duration::from_millis(100);

impl Switch<'_> {
    /// Asks the source's supervise to lock clients out, and waits until it has confirmed that for this attempt. The
    /// target's supervise must answer too, because it has to let clients in after the commit.
    pub(super) async fn fence(&self, run: &Run) -> Result<(), StepError> {
        let (checked, attempt) = (earlier(&self.checked)?, run.attempt.id.clone());
        let intent = earlier(&self.lease)?.put(INTENT, encode(&Intent { attempt, fenced: None }));
        run.facts.lock().has_requested_change = true;
        run.lock.update_with(FENCE, run.held()?.deadline_unix_ms(), Some(intent)).await?;
        let (upgrader, wake) = (&self.upgrader, Notify::new());
        tokio::select! {
            never = upgrader.store.wake_on_change(SHARED, &wake, &upgrader.log) => match never {},
            fenced = self.await_fence(run, checked, &wake) => fenced,
        }
    }

    /// Waits until the source has locked clients out for this attempt, and the target's supervise knows of the attempt.
    async fn await_fence(
        &self,
        run: &Run,
        checked: &Checked,
        wake: &Notify,
    ) -> Result<(), StepError> {
        loop {
            let _ = timeout(AGAIN, wake.notified()).await;
            let stored = self.upgrader.store.upgrade().await?;
            let intent = own_intent(run, &stored)?;
            let awaited = stored.report(checked.upgrade.active.other()).and_then(|it| it.awaits);
            if intent.is_fenced_by(&checked.source.primary)
                && awaited.as_ref() == Some(&intent.attempt)
            {
                return Ok(());
            }
            let report = stored
                .report(checked.upgrade.active)
                .filter(|it| it.ready_for == stored.announced().cloned());
            if let Some(problem) = report.and_then(|it| it.problem) {
                return Err(StepError::failed(problem));
            }
        }
    }

    /// Gives the target the last changes, the sequences and higher transaction IDs, durably.
    pub(super) async fn drain(&self) -> Result<(), StepError> {
        let checked = earlier(&self.checked)?;
        let mut sequences = checked.sequences.lock().await;
        let each = checked.databases.iter().zip(sequences.iter_mut());
        let drained = try_join_all(each.map(|(Pair { source, target }, sequences)| async move {
            let (copied, found) =
                (sequences.catch_up(source, target), survey::has_large_objects(source));
            tokio::try_join!(biased; copied, found).map(|it| it.1)
        }));
        // The guard sees neither of these.
        let (large_objects, server, ()) = tokio::try_join!(
            drained,
            schema::of_server(&checked.servers.source),
            checked.advance_transactions(0)
        )?;
        if large_objects.contains(&true) || server != checked.server {
            let words = "roles, databases or large objects have changed since the checks";
            return Err(StepError::new(StepErrorKind::Outdated, words));
        }
        let start = link::seal(&checked.servers.target).await?;
        self.start.get_or_init(|| start);
        Ok(())
    }

    /// Makes the target the active cluster in etcd: the point of no return. Without it, the source reopens by itself.
    pub(super) async fn commit(&self, run: &Run) -> Result<(), StepError> {
        let (checked, start) = (earlier(&self.checked)?, earlier(&self.start)?);
        let (store, before) = (&self.upgrader.store, &checked.upgrade);
        let is_same = |now: &Option<ClusterView>, then: &ClusterView| {
            now.as_ref().is_some_and(|it| it.primary == then.primary)
        };
        loop {
            let stored = store.upgrade().await?;
            let upgrade = still_running(&stored, before)?;
            // The answer to the last request was lost.
            if upgrade.start == Some(start.to_string()) && upgrade.switches == before.switches + 1 {
                return Ok(());
            }
            own_intent(run, &stored)?;
            if upgrade.broken.is_some()
                || !is_same(&stored.active, &checked.source)
                || !is_same(&stored.passive, &checked.target)
            {
                return Err(StepError::failed("a cluster has had a failover since the checks"));
            }
            let switched = Upgrade {
                active: before.active.other(),
                start: Some(start.to_string()),
                switches: before.switches + 1,
                // The supervises stay idle until the lock is free, so clients wait for nothing else.
                ..upgrade
            };
            if let Swap::Done(_) = store.change_sides(&stored, &switched).await? {
                return Ok(());
            }
        }
    }

    /// Waits until the target's supervise has lifted `CONNECTION LIMIT 0`, so that clients can log in and write there.
    pub(super) async fn await_open(&self, run: &Run) -> Result<(), StepError> {
        let (checked, held) = (earlier(&self.checked)?, run.held()?);
        let quickly = until_open(&checked.servers.target, &checked.upgrade);
        let view = match timeout(self.upgrader.held_limit(), quickly).await {
            Ok(Ok(())) => checked.target.clone(),
            _ => self.open_cluster(&checked.upgrade, held.deadline()).await?,
        };
        self.serve(run, held, view);
        Ok(())
    }

    /// Notes that clients must follow the cluster in `view`.
    fn serve(&self, run: &Run, held: &HeldClients, view: ClusterView) {
        run.facts.lock().new_primary = Some(view.primary.clone());
        held.expect_cluster(&view.system_identifier);
        self.serving.get_or_init(|| view);
    }

    /// Ends the request to lock clients out, and waits until a cluster admits them: the target, if the commit arrived.
    pub(super) async fn undo_fence(&self, run: &Run) -> Vec<Leftover> {
        let (Some(checked), Ok(held), None) = (self.checked.get(), run.held(), self.serving.get())
        else {
            return Vec::new();
        };
        match self.open_cluster(&checked.upgrade, held.deadline()).await {
            Ok(view) => {
                self.serve(run, held, view);
                Vec::new()
            }
            Err(error) => vec![Leftover::new(
                format!("both clusters may be fenced, so clients get errors: {}", error.reason),
                "a supervise opens the right one as soon as it reaches the store and its Postgres; see docs/guides/upgrade.md",
            )],
        }
    }

    /// Returns the cluster that clients must use, once it admits them. It tries at least once, even after `until`.
    async fn open_cluster(
        &self,
        upgrade: &Upgrade,
        until: Instant,
    ) -> Result<ClusterView, StepError> {
        let until = until.max(Instant::now() + Duration::from_secs(2));
        let mut last = StepError::failed("nothing has answered");
        let tries = async {
            loop {
                // A server that hangs may be replaced meanwhile.
                match timeout(self.upgrader.options.health_check_timeout, self.try_cluster(upgrade))
                    .await
                {
                    Ok(Ok(view)) => return view,
                    Ok(Err(error)) => last = error,
                    Err(_) => {}
                }
                sleep(AGAIN).await;
            }
        };
        let found = timeout_at(until, tries).await;
        found.map_err(|_| last)
    }

    /// Withdraws the request to lock clients out, and returns the active cluster if its primary admits them.
    async fn try_cluster(&self, upgrade: &Upgrade) -> Result<ClusterView, StepError> {
        let (store, login) = (&self.upgrader.store, &self.upgrader.login);
        if let Some(lease) = self.lease.get() {
            // After this no commit of this attempt can arrive.
            lease.revoke().await?;
        }
        let view = store
            .upgrade()
            .await?
            .active
            .ok_or_else(|| StepError::failed("no primary is published"))?;
        let sql = login.server(&login.primary(&view)).await?;
        if sql.timeline().await?.is_none() || !is_open(&sql, upgrade).await? {
            return Err(StepError::failed(format!("{} is not open", view.primary.name)));
        }
        let readers =
            login.standbys(&view).into_iter().filter(|it| view.readers.contains(&it.name));
        let replayed = readers
            .map(|node| async move { until_open(&login.server(&node).await?, upgrade).await });
        // Writers do not wait long for a standby.
        let _ = timeout(Duration::from_secs(1), join_all(replayed)).await;
        Ok(view)
    }
}

/// Waits until the server of `sql` admits clients. The caller limits the wait.
async fn until_open(sql: &Sql, upgrade: &Upgrade) -> Result<(), StepError> {
    while !is_open(sql, upgrade).await? {
        sleep(SOON).await;
    }
    Ok(())
}

/// This attempt's request in etcd to lock clients out of the source. Fails if it has expired or was replaced.
fn own_intent<'a>(run: &Run, stored: &'a Stored) -> Result<&'a Intent, StepError> {
    let own = stored.intent.as_ref().filter(|it| it.attempt == run.attempt.id);
    own.ok_or_else(|| StepError::failed("the fence has expired"))
}
