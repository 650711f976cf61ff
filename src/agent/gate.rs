//! The gate of an agent, which checks fencing tokens. Every reader of the lock in etcd updates it.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::{
    agent::fencing::{Gate, LockSeen},
    model::{Attempt, FAILOVER, LOCK},
    store::{Snapshot, Store, StoreError, lock},
};

/// An agent's only [`Gate`], which rejects stale fencing tokens. All code that accepts tokens shares it.
#[derive(Clone, Default)]
pub struct SharedGate(Arc<Mutex<Gate>>);

impl SharedGate {
    pub fn lock(&self) -> MutexGuard<'_, Gate> {
        self.0.lock()
    }

    /// Reads `keys`, which must include the lock, for a loop that polls. The answer is only [recent](Store::recent), unless
    /// a failover is known to run.
    pub async fn poll(&self, store: &Store, keys: &[&str]) -> Result<Snapshot, StoreError> {
        let recent = self.lock().current_failover().is_none().then(|| store.recent());
        let snapshot = recent.as_ref().unwrap_or(store).get_all(keys).await?;
        self.observe_lock(&snapshot);
        Ok(snapshot)
    }

    /// Remembers who holds the lock. `snapshot` must have been read with the lock's key.
    pub fn observe_lock(&self, snapshot: &Snapshot) {
        self.lock().observe_lock(lock_seen(snapshot));
    }
}

/// Who holds the failover lock in this `snapshot`, with which fencing token.
fn lock_seen(snapshot: &Snapshot) -> LockSeen {
    let Some(entry) = snapshot.get(LOCK) else {
        return LockSeen::Free { next_token: lock::next_token(snapshot) };
    };
    let token = lock::token(entry);
    match serde_json::from_str::<Attempt>(&entry.value) {
        Ok(attempt) if attempt.purpose == FAILOVER => LockSeen::Failover { token },
        _ => LockSeen::Other { token },
    }
}
