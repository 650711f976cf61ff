//! Recognizes a Patroni that stops Postgres because it has got SIGTERM, as when its pod is deleted.
//!
//! Such a Patroni answers no request, makes no checkpoint, and no longer renews the leader lock. One that is only slow
//! looks the same. So another member must confirm the lock, and
//! the stop may wait only for as long as the last renewal is safe.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream::FuturesUnordered};
use pgcm_postgres::observer::LocalPostgres;
use pgcm_system::stop_notice::{LONGEST, NEXT_LIMIT};
use tokio::time::timeout;

use crate::manager::patroni::{
    PatroniManager,
    answers::Cluster,
    api::{BRIEF, PatroniError},
    election::candidate,
    leader_lock::{page, safe_after_heartbeat},
    members::leaders,
    obstacles::unfit,
    self_fencing::HEARTBEAT,
};

/// Limit for the answer of another member.
const OTHER_LIMIT: Duration = Duration::from_millis(1500);

/// A leader that has not answered for longer may have lost its store, and stop Postgres because of that.
const LAST_ANSWER: Duration = Duration::from_secs(6);

pub(super) struct Exiting {
    pub is_leader: bool,
    /// The API of another member, which answers.
    pub delegate: String,
    /// For how long the stop may wait.
    pub limit: Duration,
}

impl PatroniManager {
    /// Call this when Patroni runs its hook. `None` as soon as its API answers, or if the stop must not wait.
    pub(super) async fn exiting(&self) -> Option<Exiting> {
        if !matches!(self.api.is_alive().await, Err(PatroniError::Silent { .. })) {
            return None;
        }
        timeout(OTHER_LIMIT, self.confirm_exit()).await.ok()?
    }

    async fn confirm_exit(&self) -> Option<Exiting> {
        if timeout(BRIEF, self.postgres.in_recovery()).await.ok()?.ok()? {
            return Some(Exiting {
                delegate: self.ask_others().await?.0,
                limit: LONGEST,
                is_leader: false,
            });
        }
        self.polled
            .borrow()
            .as_ref()
            .filter(|it| it.is_leader && it.asked.elapsed() < LAST_ANSWER)?;
        let safe_until =
            self.last_query(HEARTBEAT).await? + safe_after_heartbeat(&self.dynamic.lock());
        let left = || safe_until.checked_duration_since(Instant::now() + NEXT_LIMIT);
        let (delegate, cluster) = timeout(left()?, self.ask_others()).await.ok()??;
        // Without a successor, clients would wait in vain.
        let has_successor =
            cluster.members.iter().any(|it| it.name != self.node && unfit(it).is_none());
        (has_successor && leaders(&cluster) == [self.node.as_str()]).then_some(Exiting {
            delegate,
            limit: left()?.min(LONGEST),
            is_leader: true,
        })
    }

    /// The API of the first other member that answers, and what it reads in the store.
    pub(super) async fn ask_others(&self) -> Option<(String, Cluster)> {
        let mut urls = self.polled.borrow().clone()?.lock?.urls;
        let own = urls.remove(&self.node)?;
        let mut answers =
            FuturesUnordered::from_iter(urls.into_values().map(|url| self.cluster_at(url)));
        while let Some(answer) = answers.next().await {
            // The address of a pod that is gone may belong to another cluster.
            if answer
                .as_ref()
                .is_some_and(|(_, all)| all.members.iter().any(|it| it.api_url == own))
            {
                return answer;
            }
        }
        None
    }

    async fn cluster_at(&self, api_url: String) -> Option<(String, Cluster)> {
        // That member may get the password of the API, which must not lose its TLS.
        let is_as_safe =
            |url: &reqwest::Url| url.scheme() == "https" || self.api.url().starts_with("http:");
        let url = page(&api_url, "/cluster").filter(is_as_safe)?;
        if self.api.election.is_some()
            && candidate(|| self.api.other(&api_url, OTHER_LIMIT)).await.ok()?.is_some()
        {
            return None;
        }
        let cluster =
            serde_json::from_str(&self.api.get(url.as_str(), OTHER_LIMIT).await.ok()?).ok()?;
        Some((url.origin().ascii_serialization(), cluster))
    }
}
