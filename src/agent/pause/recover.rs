//! Start and stop of an agent: ends pauses of an earlier process, and its own before it stops.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use pgcm_system::{clock, error::chain, poll::Poller, span::millis};
use slog::{error, info, warn};

use crate::{
    agent::{
        fencing::LockSeen,
        pause::{Pauser, book::Claim},
    },
    model::{Attempt, LOCK},
    pgbouncer::{ConsoleError, all},
    store::{Store, lock},
};

impl Pauser {
    /// Call this once when the agent starts. It resumes what an earlier process left paused.
    ///
    /// Exception: the attempt that holds the lock owns the pause. Then the expiry is armed again, at most
    /// [`PauserOptions::adopt_ceiling`] from now. If PgBouncer is not paused at that moment, this does
    /// nothing: a later pause belongs to the agent that makes it.
    ///
    /// Returns after the first try. If that fails, it is repeated in the background until traffic flows.
    pub async fn recover(&self, lock: Option<(Attempt, i64)>) {
        self.0.recover_named().await;
        self.recover_pause(lock).await;
    }

    /// The part of [`Self::recover`] that is about whole PgBouncers.
    async fn recover_pause(&self, lock: Option<(Attempt, i64)>) {
        let inner = &self.0;
        if let Some((attempt, token)) = lock {
            let left = attempt.pause_deadline_unix_ms.saturating_sub(clock::unix_ms());
            let left = left.min(millis(inner.options.adopt_ceiling));
            if left > 0 {
                if all::all_flow(&inner.options.consoles).await {
                    return;
                }
                info!(inner.log, "a failover is running; its pause is kept until it expires";
                    "event" => "pause.recover.keep", "attempt" => &attempt.id, "expiry_ms" => left);
                inner.gate.lock().observe_lock(LockSeen::Failover { token });
                let claim = Claim { attempt: attempt.id, token };
                let deadline = Instant::now() + Duration::from_millis(left);
                inner.book().adopt(Some(claim), deadline);
                return inner.publish();
            }
        }
        let _turn = inner.turn.lock().await;
        if let Err(failure) = inner.resume_except(&inner.fenced()).await {
            warn!(inner.log, "cannot confirm that PgBouncer is not paused, trying again";
                "event" => "pause.recover.fail", "socket" => %failure.socket.display(),
                "error" => %chain(&failure.error));
            inner.was_absent.store(matches!(failure.error, ConsoleError::NotThere { .. }), Relaxed);
            inner.abandon();
        }
    }

    /// Calls [`Self::recover`] with the lock from etcd. If etcd does not answer, this tries again for
    /// `limit`, and then resumes, because an unknown pause must not last.
    ///
    /// The last request is not cut short. Only etcd's own limit for each member ends it: the first member may
    /// be dead, and the next one may answer.
    pub async fn recover_from(&self, store: &Store, limit: Duration) {
        // A fence can begin before etcd answers, and must know which databases pgcm has paused.
        self.0.recover_named().await;
        let poller = Poller::new(limit, Duration::from_millis(200));
        let lock = loop {
            match store.get_all(&[LOCK]).await {
                Ok(snapshot) => {
                    self.0.gate.observe_lock(&snapshot);
                    break snapshot.get(LOCK).cloned();
                }
                Err(_) if poller.again().await => {}
                Err(error) => {
                    warn!(self.0.log, "the store does not say whether a failover is running; resuming clients";
                        "event" => "pause.recover.blind", "error" => %chain(&error));
                    break None;
                }
            }
        };
        let lock = lock.and_then(|entry| {
            let attempt = serde_json::from_str::<Attempt>(&entry.value).ok()?;
            Some((attempt, lock::token(&entry)))
        });
        self.recover_pause(lock).await;
    }

    /// Call this when the agent shuts down. It resumes what this agent holds, because nobody else would end
    /// the pause when it expires. A [fence](Self::fence_file) stays.
    pub async fn stop(&self) {
        self.give_up_primary();
        self.resume_own().await;
        *self.0.login_ended_at.lock() = None;
        self.0.restore_settings().await;
    }

    async fn resume_own(&self) {
        let inner = &self.0;
        inner.resumes.send_modify(|count| *count += 1);
        let _turn = inner.turn.lock().await;
        let fenced = inner.fenced();
        if !inner.book().is_held() && inner.book().databases.len() == fenced.len() {
            return;
        }
        warn!(inner.log, "stopping while PgBouncer is paused; resuming it";
            "event" => "pause.stop.resume", "attempt" => inner.book().owner().unwrap_or("none"));
        if let Err(failure) = inner.resume_except(&fenced).await {
            error!(inner.log, "PgBouncer may still be paused; run RESUME on its admin console";
                "event" => "pause.stop.fail", "socket" => %failure.socket.display(),
                "error" => %chain(&failure.error));
        }
    }
}
