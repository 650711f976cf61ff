//! Keeps a lock that is held alive, and notices when it is lost.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until, timeout_at};

use crate::store::{LeaseId, Revision, Store, lock::Shared};

/// Renews the lease at every third of its life, until it is lost or someone removes the key.
pub(super) async fn renew(
    store: Arc<Store>,
    shared: Arc<Shared>,
    lease: LeaseId,
    created: Revision,
    ttl: Duration,
) {
    let mut next = shared.state.lock().live_until - ttl + ttl / 3;
    loop {
        let live_until = shared.state.lock().live_until;
        sleep_until(next.min(live_until)).await;
        let sent = Instant::now();
        if sent >= live_until {
            break shared.lose();
        }
        match timeout_at(live_until, store.backend.renew(lease)).await {
            Ok(Ok(Some(left))) => {
                shared.state.lock().live_until = sent + left;
                next = sent + ttl / 3;
                if is_removed(&store, shared.key, created, sent + left).await {
                    break shared.lose();
                }
            }
            Err(_) | Ok(Ok(None)) => break shared.lose(),
            Ok(Err(_)) => next = Instant::now() + ttl / 10,
        }
    }
}

/// Whether the `key` that was `created` at this revision is gone. False if we cannot read it before `until`.
async fn is_removed(store: &Store, key: &str, created: Revision, until: Instant) -> bool {
    match timeout_at(until, store.get(key)).await {
        Ok(Ok(entry)) => entry.is_none_or(|entry| entry.create_revision != created),
        _ => false,
    }
}
