//! Gets both clusters ready, and holds clients.

use std::time::Duration;

use futures_util::future::try_join_all;
use pgcm_postgres::upgrade::{link, sequences::Sequences, slots};
use tokio::time::{Instant, timeout};

use crate::{
    model::{
        Check, Operation, Stage,
        upgrade::{Side, Upgrade},
    },
    operation::{
        agents::discover,
        drain::{Drain, Next, Terms},
        held_clients::{HeldClients, Limits},
        pipeline::{Leftover, StepError, StepErrorKind},
        progress::Event,
        upgrade::{
            prepare::silent,
            switch::{Checked, Pair, Switch},
        },
    },
    store::{lease::Lease, upgrade::Stored},
};

impl Checked {
    /// Returns when the target has all that the source has committed.
    pub(in crate::operation::upgrade) async fn drain(&self) -> Result<(), StepError> {
        Ok(try_join_all(self.databases.iter().map(|it| link::drain(&it.source, &it.target)))
            .await
            .map(drop)?)
    }
}

impl Switch {
    /// Does all that can be done while clients work.
    pub(super) async fn prepare(&self, checked: &Checked) -> Result<(), StepError> {
        let (upgrader, active) = (&self.upgrader, checked.upgrade.active);
        let (limit, look) = (upgrader.options.prepare_timeout, upgrader.options.watch_interval);
        self.record(None).await;
        self.run.lock.update(Stage::Prepare.name(), 0).await?;
        // After a switch the other direction needs a moment. The supervises do nothing more once this one is announced.
        self.catch_up(checked).await?;
        if self.to.is_none() {
            return Ok(());
        }
        let until = Instant::now() + limit;
        while slots::count_idle(&checked.servers.target).await? < checked.databases.len() {
            if Instant::now() >= until {
                return Err(StepError::failed(
                    "the passive cluster has no slots for the way back; see the log of its supervise",
                ));
            }
            tokio::time::sleep(look).await;
        }
        let id = &self.run.attempt.id;
        let announce = |it: &mut Upgrade| {
            (it.announced, it.databases) = (Some(id.clone()), checked.upgrade.databases.clone());
        };
        upgrader.update(&checked.upgrade, announce).await?;
        let sequences = checked.databases.iter().map(|Pair { source, target }| async move {
            let mut sequences = Sequences::of(source, target).await?;
            // A new session reads them slowly, and many change meanwhile. The second copy leaves few for the pause.
            sequences.catch_up(source, target).await?;
            sequences.catch_up(source, target).await.map(|()| sequences)
        });
        *checked.sequences.lock().await = self.in_time(try_join_all(sequences)).await??;
        let missing = |stored: &Stored| {
            let is_ready = |side: &Side| {
                stored.report(*side).is_some_and(|it| it.ready_for.as_ref() == Some(id))
            };
            [active, active.other()].into_iter().find(|side| !is_ready(side)).map(silent)
        };
        upgrader.until((look, limit / 2), missing).await.map(drop)
    }

    /// Waits until a change needs only a small part of the time for which clients may wait.
    async fn catch_up(&self, checked: &Checked) -> Result<(), StepError> {
        self.in_time(async {
            loop {
                let began = Instant::now();
                checked.drain().await?;
                if began.elapsed() < self.patience() / 4 {
                    return Ok(());
                }
            }
        })
        .await?
    }

    /// Limits `work` that waits for replication.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, StepError> {
        let limit = self.upgrader.options.prepare_timeout;
        timeout(limit, work).await.map_err(|_| {
            let words = format!("the passive cluster has not caught up within {limit:?}");
            self.upgrader.refusal(Check::UpgradeState.refuse(words, "run: pgcm upgrade status"))
        })
    }

    pub(super) async fn pause(&self, checked: &Checked) -> Result<(), StepError> {
        let (upgrader, options) = (&self.upgrader, &self.upgrader.options);
        let limits =
            Limits { pause_expiry: options.pause_expiry, resume_timeout: options.resume_timeout };
        let held = self.held.get_or_init(|| HeldClients::new(&checked.agents, limits));
        let terms = Terms {
            timeout: options.drain_timeout,
            budget: options.drain_budget,
            pause_timeout: options.pause_timeout,
            pause_expiry: options.pause_expiry,
            is_impatient: upgrader
                .findings
                .lock()
                .iter()
                .any(|it| it.finding.check == Check::ClientLimits),
            insists: false,
            spared: options.disconnect_sessions.clone(),
            call_limit: options.health_check_timeout,
        };
        let mut drain =
            Drain::new(&self.run, held, (&checked.source.primary, &checked.supervise), terms);
        loop {
            let this = match drain.next().await? {
                Next::Try(this) => this,
                Next::Wait => continue,
                Next::GiveUp => return Err(upgrader.refusal(drain.cause())),
            };
            let (agents, _) =
                discover(&upgrader.store, Operation::Upgrade, &options.endpoints, &upgrader.peers)
                    .await?;
            if !agents.iter().all(|it| checked.asked.iter().any(|name| name == it.peer.name())) {
                return Err(StepError::new(
                    StepErrorKind::Outdated,
                    "an agent has started since the checks",
                ));
            }
            held.begin();
            if self.to.is_some() {
                let lifetime: Duration = (options.pause_timeout + options.pause_expiry) / 2;
                match self.lease.get() {
                    Some(lease) => lease.renew().await?,
                    None => drop(self.lease.set(Lease::grant(&upgrader.store, lifetime).await?)),
                }
            }
            self.run.lock.update(Stage::Pause.name(), held.deadline_unix_ms()).await?;
            let on_end = |ended: Vec<_>| {
                self.run.progress.report(&Event::Terminated { transactions: &ended });
                self.terminated.lock().extend(ended);
            };
            if drain.hold_all(&this, on_end).await? {
                return Ok(());
            }
            self.run.lock.update(Stage::Prepare.name(), 0).await?;
        }
    }

    /// After a fence, each PgBouncer first follows the cluster that is open.
    pub(super) async fn undo_pause(&self, held: &HeldClients) -> Vec<Leftover> {
        held.undo(&self.run, self.serving.get().map(|it| it.primary.address)).await
    }
}
