//! What pgcm can ask Patroni to do.

use std::{sync::Arc, time::Duration};

use pgcm_postgres::standby::Standby;
use pgcm_system::log;
use serde_json::json;
use tokio::time::sleep;

use crate::manager::{
    KeepSlots, LateSyncStandby, ManagerError, MovePrimary, MoveRequest, RestartPostgres,
    patroni::{
        PatroniManager,
        answers::{Cluster, Dynamic},
        api::BRIEF,
        kept_slots, node_count, redundancy,
        request::SentRequest,
        role_change, shortcut,
    },
};

/// Patroni does not carry out the request.
#[derive(Debug, thiserror::Error)]
#[error("Patroni does not move the primary to {target}: {why}")]
struct Dropped {
    target: String,
    why: String,
}

#[tonic::async_trait]
impl MovePrimary for PatroniManager {
    async fn request_move(&self, request: &MoveRequest) -> Result<(), ManagerError> {
        self.ask_for_move(request).await
    }

    /// Patroni moves whenever it is asked.
    async fn wait_until_idle(&self, _: Duration) -> Result<(), ManagerError> {
        Ok(())
    }

    async fn request_synchronous(
        &self,
        request: &MoveRequest,
        standbys: &[Standby],
    ) -> Result<(), ManagerError> {
        let (cluster, dynamic) = self.seen().await?;
        let walsenders = self.postgres.walsenders().await?;
        let (count, too_slow) = node_count::of_all(&cluster, &dynamic, standbys, &walsenders);
        if !dynamic.stays_synchronous() {
            // Patroni chooses those with the most WAL, so one that is too slow is left out.
            self.switch_mode_on(&cluster, count.max(1), &request.until).await?;
        } else if let Some(too_slow) = too_slow {
            return Err(too_slow.into());
        } else {
            self.api.make_all_synchronous(count, &request.until).await?;
        }
        let (api, postgres) = (Arc::clone(&self.api), Arc::clone(&self.postgres));
        let target = request.target.clone();
        let is_done = move |cluster: &Cluster, _: &Dynamic| {
            cluster.members.iter().any(|it| it.name == target && it.is_synchronous())
        };
        // This has a time limit of its own.
        tokio::spawn(async move {
            redundancy::until_synchronous(&api, &postgres, &log::discard(), is_done, |_| {
                sleep(redundancy::INTERVAL)
            })
            .await;
        });
        Ok(())
    }

    fn why_never_synchronous(&self, request: &MoveRequest) -> Option<&'static str> {
        let why = "commits waited for a standby that does not answer, so Patroni's synchronous_mode is off again; in \
                   pg_stat_replication on the primary, look for any standby that is missing or whose flush_lsn or \
                   replay_lsn lags, mend it, and try again";
        (self.stalled_mode.lock().as_ref() == Some(&request.until)).then_some(why)
    }

    async fn dropped(&self, request: &MoveRequest) -> ManagerError {
        if let Some(SentRequest { mut answer, .. }) = self.asked()
            && let Ok(answer) = answer.wait_for(Option::is_some).await
            && let Some(Err(why)) = &*answer
        {
            return Dropped { target: request.target.clone(), why: why.clone() }.into();
        }
        std::future::pending().await
    }

    async fn why_reversed(&self, _: Duration) -> Option<String> {
        self.asked()?.answer.borrow().clone()?.err()
    }

    fn why_no_primary(&self) -> Option<String> {
        let dynamic = self.dynamic.lock();
        let why = "Patroni promotes nobody while postgresql.pre_promote fails or hangs; look at the log of Patroni on \
                   the target";
        dynamic.has_pre_promote().then(|| why.to_owned())
    }

    async fn idle_time(&self, target: &str) -> Option<(Duration, &'static str)> {
        let (cluster, dynamic) = self.seen().await.ok()?;
        let lacks_hook =
            self.socket.is_none() || self.own_files.missing(&self.api, &dynamic).is_some();
        let is_woken = async || {
            let successor = cluster.members.iter().find(|it| it.name == target)?;
            let both =
                tokio::try_join!(self.api.own(), self.api.other(&successor.api_url, BRIEF)).ok()?;
            Some(both.0.can_be_woken() && both.1.can_be_woken())
        };
        let lacks_standby = dynamic.stays_synchronous()
            && shortcut::followers(&cluster, &dynamic, target).next().is_none()
            && is_woken().await != Some(true);
        let (seconds, why) = match (lacks_hook, lacks_standby) {
            (false, false) => return None,
            (true, false) => (1, "Patroni's wait for the end of Postgres, without pgcm's hook"),
            (false, true) => (2, "Patroni's wait before it starts the old primary as a standby"),
            (true, true) => (
                3,
                "Patroni's waits for the end of Postgres, and before it starts that as a standby",
            ),
        };
        Some((Duration::from_secs(seconds), why))
    }

    async fn requested_move(&self) -> Result<Option<MoveRequest>, ManagerError> {
        Ok(self.open_request())
    }

    /// Patroni forgets a request by itself, as soon as it has carried it out or dropped it.
    async fn withdraw_move(&self) -> Result<bool, ManagerError> {
        Ok(self.asked.lock().take().is_some())
    }
}

#[tonic::async_trait]
impl RestartPostgres for PatroniManager {
    async fn restart(&self, _: bool, limit: Duration) -> Result<(), ManagerError> {
        let _asked = Arc::clone(&self.restarts);
        self.api.restart(limit).await?;
        self.regain_standby(log::discard());
        Ok(())
    }
}

#[tonic::async_trait]
impl LateSyncStandby for PatroniManager {
    async fn prepare_sync_standby(
        &self,
        target: Option<&str>,
        hastens: bool,
    ) -> Result<(), ManagerError> {
        *self.shortcut.lock() = None;
        if self.is_synchronous_for_now() {
            // Patroni has just named its synchronous standbys.
            tokio::time::sleep(shortcut::RELOAD).await;
        }
        // A Patroni that stops Postgres by itself says `restarting`, unless the primary moves.
        let moves = async || {
            self.api.is_delegated() || self.api.own().await.is_ok_and(|own| own.state == "stopping")
        };
        if hastens
            && (target.is_some() || moves().await)
            && shortcut::prepare(&self.api, self.seen().await?, target).await?
        {
            *self.shortcut.lock() = target.map(str::to_owned);
        }
        Ok(())
    }

    fn settings_differ_by_role(&self) -> bool {
        role_change::changes_settings(self)
    }

    async fn await_settings(&self, limit: Duration) -> bool {
        role_change::until_applied(self, limit).await
    }

    fn standbys_to_await(&self) -> usize {
        self.dynamic.lock().wanted_standbys()
    }

    fn is_strict(&self) -> bool {
        self.dynamic.lock().is_strict()
    }

    fn is_synchronous_for_now(&self) -> bool {
        self.dynamic.lock().before_mode.is_some()
    }
}

#[tonic::async_trait]
impl KeepSlots for PatroniManager {
    async fn keep_slots(&self, names: &[String]) -> Result<(), ManagerError> {
        let old = self.api.dynamic().await?.ignore_slots;
        let Some(new) = kept_slots::changed(&old, names) else { return Ok(()) };
        Ok(self.api.configure(&json!({"ignore_slots": new})).await?)
    }
}
