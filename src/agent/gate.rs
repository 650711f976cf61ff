//! The gate of an agent, which checks fencing tokens. Every reader of the lock in etcd updates it.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::{
    agent::fencing::{Gate, LockSeen},
    model::{Attempt, FAILOVER, LOCK},
    store::{Snapshot, lock},
};

/// An agent's only [`Gate`], which rejects stale fencing tokens. All code that accepts tokens shares it.
#[derive(Clone, Default)]
pub struct SharedGate(Arc<Mutex<Gate>>);

impl SharedGate {
    pub fn lock(&self) -> MutexGuard<'_, Gate> {
        self.0.lock()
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
