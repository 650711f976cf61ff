//! Waits until PgBouncer is proven to use the address of the primary.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};

use crate::agent::proxy::{ProxyState, backoff};

/// How often etcd and PgBouncer are checked when a caller begins to wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    #[error("PgBouncer does not follow {address} after {limit:?}: {seen}")]
    Late { address: IpAddr, limit: Duration, seen: String },
    #[error("pgcm proxy is stopping")]
    Stopping,
}

/// Lets a caller wait until PgBouncer uses a given primary. It wakes the render loop for that. Cheap to clone.
#[derive(Clone)]
pub struct Follower {
    state: watch::Receiver<ProxyState>,
    wake: Arc<Notify>,
}

impl Follower {
    pub fn new(state: watch::Receiver<ProxyState>, wake: Arc<Notify>) -> Self {
        Self { state, wake }
    }

    /// Returns when the files were rendered for `address` and every PgBouncer process uses them.
    ///
    /// # Errors
    /// [`FollowError::Late`] after `limit`, with what was seen instead.
    pub async fn follow(&self, address: IpAddr, limit: Duration) -> Result<(), FollowError> {
        self.follow_in("", address, limit).await
    }

    /// Waits until PgBouncer uses `address` in the `cluster` with this system identifier. An empty one stands for any.
    pub async fn follow_in(
        &self,
        cluster: &str,
        address: IpAddr,
        limit: Duration,
    ) -> Result<(), FollowError> {
        let mut seen = "no file was rendered yet".to_owned();
        let watching = async {
            let (mut state, begun) = (self.state.clone(), Instant::now());
            let mut next = begun;
            loop {
                match Self::look(&state.borrow_and_update(), cluster, address) {
                    None => return Ok(()),
                    Some(other) => seen = other,
                }
                // Each pass of the render loop changes the state, so waking it for each change would never let it rest.
                if Instant::now() >= next {
                    self.wake.notify_one();
                    next = Instant::now() + backoff::growing(begun.elapsed(), POLL_INTERVAL);
                }
                tokio::select! {
                    changed = state.changed() => changed.map_err(|_| FollowError::Stopping)?,
                    () = sleep_until(next) => {}
                }
            }
        };
        let result = tokio::time::timeout(limit, watching).await;
        result.unwrap_or(Err(FollowError::Late { address, limit, seen }))
    }

    /// See [`ProxyState::readers`].
    pub fn readers(&self) -> Vec<String> {
        self.state.borrow().readers.iter().cloned().collect()
    }

    /// Returns what is wrong if PgBouncer does not follow `address`. The render loop has just asked PgBouncer.
    fn look(state: &ProxyState, cluster: &str, address: IpAddr) -> Option<String> {
        let wrong = match state.address {
            Some(rendered) if rendered != address => format!("its file is for {rendered}"),
            None => "its file was not rendered yet".to_owned(),
            Some(_) if !cluster.is_empty() && state.cluster != cluster => {
                "its file is for the other cluster of the major upgrade".to_owned()
            }
            Some(_) if !state.proven => {
                "its file is written, but PgBouncer does not use it yet".to_owned()
            }
            Some(_) => return None,
        };
        let trouble = state.trouble().map(|trouble| format!(" ({trouble})"));
        Some(wrong + &trouble.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_does_not_keep_the_store_busy() {
        let (state, wake) = (watch::Sender::<ProxyState>::default(), Arc::new(Notify::new()));
        let follower = Follower::new(state.subscribe(), Arc::clone(&wake));
        let render_loop = async {
            loop {
                wake.notified().await;
                tokio::time::sleep(Duration::from_millis(5)).await;
                state.send_modify(|it| it.read_unix_ms += 1);
            }
        };
        tokio::select! {
            () = render_loop => {}
            followed = follower.follow([10, 0, 0, 1].into(), Duration::from_secs(20)) => assert!(followed.is_err()),
        }
        let reads = state.borrow().read_unix_ms;
        assert!((40..100).contains(&reads), "{reads}");
    }
}
