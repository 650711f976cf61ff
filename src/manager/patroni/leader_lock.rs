//! Tells when Patroni's leader lock can expire, and asks the members whether it will.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcm_system::span::millis;
use reqwest::Url;

use crate::{
    config::Config,
    manager::{
        ManagerError,
        patroni::{
            answers::{Cluster, Dynamic},
            api::{Api, BRIEF},
        },
    },
    model::LeaderLock,
};

/// The primary is fenced this long before the lock can expire, so that its standbys receive the last commits.
pub(super) const MARGIN: Duration = Duration::from_secs(3);

pub(super) fn of(cluster: &Cluster, dynamic: &Dynamic) -> LeaderLock {
    let [ttl, loop_wait, retry_timeout] = dynamic.timeouts();
    // The lock was renewed in the last loop. ZooKeeper's client renews it three times in a `ttl` instead.
    let safe = ttl.saturating_sub(loop_wait.max(ttl / 3) + MARGIN);
    LeaderLock {
        safe_after_store_ms: millis(safe),
        safe_after_answer_ms: millis(safe.saturating_sub(retry_timeout)),
        is_paused: cluster.pause,
        urls: cluster.members.iter().map(|it| (it.name.clone(), it.api_url.clone())).collect(),
    }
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
        let Some(url) = lock.urls.get(node).and_then(|it| page(it, "/liveness")) else {
            return false;
        };
        self.0.get(url.as_str(), BRIEF).await.is_ok()
    }

    /// Whether the nodes but `primary` are in maintenance mode. One that is not can be promoted. `None` if none answers.
    pub async fn is_paused(&self, lock: &LeaderLock, primary: &str) -> Option<bool> {
        let others = lock.urls.iter().filter(|(name, _)| *name != primary);
        let urls = others.filter_map(|(_, url)| page(url, "/patroni"));
        let answers = join_all(urls.map(async |url| self.0.other(url.as_str(), BRIEF).await)).await;
        answers.into_iter().flatten().map(|own| own.pause).min()
    }
}

/// The page `path` of the member at `api_url`. Whoever can write to the store cannot choose another page.
fn page(api_url: &str, path: &str) -> Option<Url> {
    Url::parse(api_url).ok()?.join(path).ok()
}
