//! Keeps pgcm from using more than one thread of Patroni's API.
//!
//! While its store is down, Patroni keeps a thread for each request until its `retry_timeout` is over, also after the
//! caller has left. Newer versions have only five. If none is free for `POST /failsafe`, the primary is demoted.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Mutex, time::timeout};

/// Lets one request run at a time.
#[derive(Debug, Default)]
pub(super) struct Turn(Arc<Mutex<()>>);

impl Turn {
    /// Begins `request` when all earlier ones have ended. Returns `None` if there is no result within `limit`. A request
    /// that has begun by then keeps its turn until it ends, so it needs a limit of its own.
    pub(super) async fn take<T: Send + 'static>(
        &self,
        limit: Duration,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let answered = async {
            let turn = Arc::clone(&self.0).lock_owned().await;
            let running = tokio::spawn(async move {
                let _turn = turn;
                request.await
            });
            running.await.ok()
        };
        timeout(limit, answered).await.ok()?
    }
}
