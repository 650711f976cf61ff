//! Lets a proxy take part in a failover whose coordinator does not call it.
//!
//! The coordinator asks only the agents that it found at its start. The clients of a proxy that starts later
//! would reach the old primary during the move. So each proxy watches the lock for itself.

mod abandoned;

use std::{sync::Arc, time::Duration};

use pgcm_system::{clock, error::chain};
use slog::{Logger, info, warn};
use tokio::sync::watch;

use crate::{
    agent::{
        pause::{PauseError, Pauser, book::Claim},
        proxy::follow::{FollowError, Follower},
    },
    model::{Attempt, Change, HISTORY, LOCK, MASTER, Phase, RUNNING, Registration},
    store::{Store, StoreError, lock},
};

/// Interval between two reads of the failover lock while somebody holds it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between two reads of the failover lock while etcd does not answer.
const RETRY: Duration = Duration::from_millis(500);
/// How many of the last history entries are searched for the end of a failover.
const RECENT: u32 = 5;
/// Limit for the wait for transactions that the unpaused PgBouncer has let through.
const LIMIT: Duration = Duration::from_secs(1);

/// The task with which a proxy that starts during a failover pauses its clients too.
#[derive(Clone)]
pub struct Joining {
    pub store: Arc<Store>,
    pub pauser: Arc<Pauser>,
    pub follower: Arc<Follower>,
    /// How this agent is registered. The address may change.
    pub registration: watch::Receiver<Registration>,
    pub log: Logger,
}

/// A pause that this agent joined. If its coordinator dies silently, only a new primary or the expiry ends
/// the pause. The request to Pacemaker may still be valid, and the other agents of that attempt keep their
/// clients paused too.
pub struct Joined {
    claim: Claim,
    /// The primary's address in etcd (`/master`) when the pause was joined.
    master: Option<String>,
}

impl Joined {
    /// Whether `master`, the published primary, has changed since the pause was joined.
    fn is_over(&self, master: &Option<String>) -> bool {
        master.is_some() && *master != self.master
    }
}

/// What the store says at one revision about the lock, this agent's registration and the primary.
struct StoredState {
    /// The failover that holds the lock, with its claim to a pause.
    attempt: Option<(Claim, Attempt)>,
    /// Whether a failover that takes the lock from now on finds this agent.
    registered: bool,
    master: Option<String>,
}

impl Joining {
    /// Joins the pause of a running failover, if there is one. Call this before the agent serves requests.
    pub async fn begin(&self) -> Option<Joined> {
        let seen = self.look().await.ok()?;
        let (claim, attempt) = seen.attempt?;
        if attempt.phase() == Phase::Moving && self.hold(&claim, &attempt).await {
            return Some(Joined { claim, master: seen.master });
        }
        None
    }

    /// Joins and ends pauses of failovers that do not know this agent, and returns once none runs. `held` is the result
    /// of [`Self::begin`].
    pub async fn run(self, mut held: Option<Joined>) {
        // The attempt whose pause this agent does not join again.
        let mut left: Option<Claim> = None;
        loop {
            let Ok(seen) = self.look().await else {
                // A joined pause expires by itself in the meantime.
                tokio::time::sleep(RETRY).await;
                continue;
            };
            match (&seen.attempt, &held) {
                (Some((claim, attempt)), None)
                    if attempt.phase() == Phase::Moving && left.as_ref() != Some(claim) =>
                {
                    if self.hold(claim, attempt).await {
                        held = Some(Joined { claim: claim.clone(), master: seen.master });
                    } else {
                        left = Some(claim.clone());
                    }
                }
                (now, Some(own)) => {
                    let its_own = now.as_ref().filter(|(claim, _)| *claim == own.claim);
                    let may_go = match its_own {
                        Some((_, attempt)) => attempt.phase() == Phase::Resuming,
                        None => own.is_over(&seen.master) || self.has_ended(&own.claim).await,
                    };
                    if may_go {
                        self.follow_and_resume(&own.claim, "", seen.master.as_deref()).await;
                    }
                    if !self.is_held(&own.claim) {
                        left = held.take().map(|own| own.claim);
                    }
                }
                (None, None) if seen.registered => return,
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the lock, this agent's registration and the primary from the store.
    async fn look(&self) -> Result<StoredState, StoreError> {
        let own = self.registration.borrow().clone();
        let key = own.key();
        // All keys at one revision: a failover that takes the lock later finds the registration.
        let snapshot = self.store.get_all(&[&key, LOCK, MASTER]).await?;
        let registered = snapshot.get(&key).is_some_and(|entry| {
            serde_json::from_str::<Registration>(&entry.value)
                .is_ok_and(|found| found.api == own.api)
        });
        let attempt = snapshot.get(LOCK).and_then(|entry| {
            let attempt = serde_json::from_str::<Attempt>(&entry.value).ok()?;
            let claim = Claim { attempt: attempt.id.clone(), token: lock::token(entry) };
            attempt.concerns_clients().then_some((claim, attempt))
        });
        let master = snapshot.get(MASTER).map(|entry| entry.value.clone());
        Ok(StoredState { attempt, registered, master })
    }

    /// Whether clients are paused here for `claim`.
    fn is_held(&self, claim: &Claim) -> bool {
        self.pauser.status().borrow().attempt.as_ref() == Some(&claim.attempt)
    }

    /// Whether the failover has reported its end. By then it has resumed all agents that it knows.
    async fn has_ended(&self, claim: &Claim) -> bool {
        self.history_of(claim).await.is_some_and(|it| it.outcome != RUNNING)
    }

    async fn history_of(&self, claim: &Claim) -> Option<Change> {
        let past = self.store.get_last(HISTORY, RECENT).await.ok()?;
        let mut past = past.iter().filter_map(|entry| serde_json::from_str(&entry.value).ok());
        past.find(|change: &Change| change.attempt.as_ref() == Some(&claim.attempt))
    }

    /// Pauses clients for `claim`, for the rest of its pause. Returns whether they are paused.
    async fn hold(&self, claim: &Claim, attempt: &Attempt) -> bool {
        let left = attempt.pause_deadline_unix_ms.saturating_sub(clock::unix_ms());
        let left = Duration::from_millis(left).min(self.pauser.ceiling());
        let limit = LIMIT.min(left / 2);
        if limit.is_zero() {
            return false;
        }
        match self.pauser.pause(claim, limit, left).await {
            Ok(_) => {
                info!(self.log, "joined the pause of a failover that began before this agent";
                    "event" => "pause.join", "attempt" => &claim.attempt);
                true
            }
            // The coordinator does know this agent, and has already asked it to resume.
            Err(PauseError::Ended { .. }) => false,
            Err(error) => {
                warn!(self.log, "cannot join the pause of the running failover";
                    "event" => "pause.join.fail", "attempt" => &claim.attempt,
                    "error" => %chain(&error));
                false
            }
        }
    }

    /// Resumes clients once PgBouncer follows the primary, in this `cluster` if one is named. The pause's expiry bounds the wait.
    async fn follow_and_resume(&self, claim: &Claim, cluster: &str, master: Option<&str>) {
        if let Some(address) = master.and_then(|master| master.parse().ok()) {
            let mut status = self.pauser.status();
            let ends = async {
                status.wait_for(|it| it.attempt.as_ref() != Some(&claim.attempt)).await.is_ok()
            };
            tokio::select! {
                Ok(()) | Err(FollowError::Late { .. }) = self.follower.follow_in(cluster, address, self.pauser.ceiling()) => {}
                _ = ends => {}
            }
        }
        if self.is_held(claim) {
            // If a newer attempt has taken over the pause, this call fails, and the pause continues.
            let _ = self.pauser.resume(claim).await;
        }
    }
}
