//! Tells when Patroni's leader lock can expire, and asks the members whether it will.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcm_system::{clock, span::millis};
use reqwest::Url;
use serde_json::Value;

use crate::{
    config::Config,
    manager::{
        ManagerError,
        patroni::{
            answers::{Cluster, Dynamic},
            api::{Api, BRIEF, PatroniError},
            values::integer,
        },
    },
    model::{LeaderLock, WrittenTimeline},
};

/// The primary is fenced this long before the lock can expire, so that its standbys receive the last commits.
pub(super) const MARGIN: Duration = Duration::from_secs(3);

/// A member that has not read its store for longer cannot be promoted, and may have missed the end of maintenance mode.
const RECENT_S: u64 = 60;

/// For how long commits are safe after Patroni's main loop has begun a run.
pub(super) fn safe_after_heartbeat(dynamic: &Dynamic) -> Duration {
    let [ttl, loop_wait, _] = dynamic.timeouts();
    // This run may fail to renew the lock, but the one before has. ZooKeeper's client renews it three times in a `ttl`.
    ttl.saturating_sub(loop_wait.max(ttl / 3) + MARGIN)
}

pub(super) fn of(cluster: &Cluster, dynamic: &Dynamic) -> Option<LeaderLock> {
    let [_, _, retry_timeout] = dynamic.timeouts();
    (cluster.members.len() > 1).then(|| LeaderLock {
        safe_after_answer_ms: millis(safe_after_heartbeat(dynamic).saturating_sub(retry_timeout)),
        is_paused: cluster.pause,
        urls: cluster.members.iter().map(|it| (it.name.clone(), it.api_url.clone())).collect(),
    })
}

/// Asks the cluster managers that a [`LeaderLock`] names.
pub struct LockProbe(pub(super) Arc<Api>);

impl LockProbe {
    /// # Errors
    /// If no client for HTTP can be made.
    pub fn new(config: &Config) -> Result<Self, ManagerError> {
        Ok(Self(Arc::new(Api::anonymous(&config.patroni)?)))
    }

    /// Whether the manager of `node` is at work. That costs it no query, and no request to its store.
    pub async fn is_alive(&self, lock: &LeaderLock, node: &str) -> bool {
        self.status(lock, node, "/liveness").await == Some(true)
    }

    /// Whether that manager has renewed the lock in time. `None` if it does not answer.
    pub async fn has_lock(&self, lock: &LeaderLock, node: &str) -> Option<bool> {
        self.status(lock, node, "/leader").await
    }

    /// What the Postgres of `node` writes, if its manager would tell a load balancer that it is the primary.
    pub async fn written_timeline(&self, lock: &LeaderLock, node: &str) -> Option<WrittenTimeline> {
        let text =
            self.0.get(page(lock.urls.get(node)?, "/primary")?.as_str(), BRIEF).await.ok()?;
        written(&serde_json::from_str(&text).ok()?)
    }

    /// Whether maintenance mode keeps the nodes that are `asked` from replacing `primary`. `None` if none of them knows.
    pub async fn is_paused(
        &self,
        lock: &LeaderLock,
        primary: &str,
        asked: impl Fn(&str) -> bool,
    ) -> Option<bool> {
        let answers = lock.urls.iter().filter(|(name, _)| asked(name)).map(async |(name, url)| {
            let own = self.0.other(page(url, "/patroni")?.as_str(), BRIEF).await.ok()?;
            let seen = integer(&own.dcs_last_seen)?.unsigned_abs();
            // An operator can promote a node in that mode, or begin it after a promotion.
            let is_successor = name != primary && is_promoted(&own.role);
            (seen.saturating_add(RECENT_S) >= clock::unix_ms() / 1000)
                .then_some(own.pause && !is_successor)
        });
        join_all(answers).await.into_iter().flatten().min()
    }

    async fn status(&self, lock: &LeaderLock, node: &str, path: &str) -> Option<bool> {
        match self.0.get(page(lock.urls.get(node)?, path)?.as_str(), BRIEF).await {
            Ok(_) => Some(true),
            Err(PatroniError::Refused { .. }) => Some(false),
            Err(_) => None,
        }
    }
}

fn is_promoted(role: &str) -> bool {
    matches!(role, "primary" | "master")
}

/// What the page `/primary` says. Patroni serves it as soon as it has the lock, even while Postgres is in recovery.
fn written(own: &Value) -> Option<WrittenTimeline> {
    own["role"].as_str().filter(|it| is_promoted(it))?;
    Some(WrittenTimeline {
        system_identifier: own["database_system_identifier"].as_str()?.to_owned(),
        timeline: integer(&own["timeline"])?.try_into().ok()?,
    })
}

/// The page `path` of the member at `api_url`. Whoever can write to the store cannot choose another page.
pub(super) fn page(api_url: &str, path: &str) -> Option<Url> {
    Url::parse(api_url).ok()?.join(path).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_leader_that_is_not_promoted_yet_writes_no_timeline() {
        for (role, expected) in [("primary", Some(4)), ("master", Some(4)), ("replica", None)] {
            let own = json!({"role": role, "timeline": 4, "database_system_identifier": "7"});
            assert_eq!(written(&own).map(|it| it.timeline), expected, "{role}");
        }
    }
}
