//! Keeps `GET /cluster` from a member that takes part in an election in Kubernetes.
//!
//! There a candidate takes the leader lock if that has not changed since it last read the store. But that request reads the
//! store too. If it comes after another candidate has won, the loser overwrites the lock, and the winner's commits are lost
//! (4.0.7, `attempt_to_acquire_leader`). `GET /patroni` reads nothing, and shows whether the member knows a leader.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pgcm_system::clock;

use crate::manager::patroni::{
    answers::{Cluster, Own},
    api::PatroniError,
    members::leaders,
    turn::Turn,
};

/// A leader needs longer than this to step down and to start again as a standby.
const STILL_LEADER: Duration = Duration::from_secs(3);
/// An answer to `GET /patroni` describes the moment of the request. One that took longer is asked for again.
const FRESH: Duration = Duration::from_millis(100);
/// On an overloaded machine no answer may be fresh.
const TRIES: u32 = 2;
/// A member also knows no leader if it cannot read its store. One that can does so more often than this.
const WITHOUT_STORE_S: u64 = 25;

/// Whether Patroni's store may be the API of Kubernetes, whichever pgcm itself uses.
pub(super) fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// What a member answers to `ask`, if it may be about to take the leader lock.
pub(super) async fn candidate<F: Future<Output = Result<Own, PatroniError>>>(
    ask: impl Fn() -> F,
) -> Result<Option<Own>, PatroniError> {
    for _ in 0..TRIES {
        let (asked, member) = (Instant::now(), ask().await?);
        if is_candidate(&member) {
            return Ok(Some(member));
        } else if asked.elapsed() < FRESH {
            break;
        }
    }
    Ok(None)
}

fn is_candidate(member: &Own) -> bool {
    member.cluster_unlocked
        && !["primary", "master"].contains(&&*member.role)
        && !["stopping", "stopped"].contains(&&*member.state)
}

/// Answers in the place of a candidate.
pub(super) struct ElectionGuard {
    node: String,
    /// For `GET /patroni`, which hangs with Postgres, and must not block other requests then.
    pub(super) turn: Turn,
    /// The last answer to `GET /cluster`, and when it was asked for.
    last: Mutex<Option<(Instant, Cluster)>>,
}

impl ElectionGuard {
    pub(super) fn new(node: &str) -> Self {
        Self { node: node.to_owned(), turn: Turn::default(), last: Mutex::default() }
    }

    pub(super) fn note(&self, asked: Instant, cluster: &Cluster) {
        *self.last.lock() = Some((asked, cluster.clone()));
    }

    /// Then this member need not be asked about itself, which would wait for a Postgres that is busy.
    pub(super) fn is_leader(&self) -> bool {
        self.last.lock().as_ref().is_some_and(|(asked, cluster)| {
            asked.elapsed() < STILL_LEADER && leaders(cluster) == [self.node.as_str()]
        })
    }

    /// The cluster as the `candidate` sees it: the last known members, of which none is the leader.
    pub(super) fn answer_for(&self, candidate: &Own) -> Result<Cluster, PatroniError> {
        let is_old = |unix_s: u64| unix_s.saturating_add(WITHOUT_STORE_S) < clock::unix_ms() / 1000;
        if candidate.failsafe_mode_is_active || candidate.dcs_last_seen.as_u64().is_some_and(is_old)
        {
            return Err(PatroniError::WithoutStore);
        }
        let mut cluster = self.last.lock().clone().map(|(_, it)| it).unwrap_or_default();
        for former in cluster.members.iter_mut().filter(|it| it.role.ends_with("leader")) {
            (former.role, former.state) = ("replica".to_owned(), "unknown".to_owned());
        }
        Ok(Cluster { pause: candidate.pause, ..cluster })
    }
}
