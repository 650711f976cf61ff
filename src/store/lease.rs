//! Keys that vanish unless their owner keeps renewing them.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::store::{Entry, Expect, LeaseId, Put, Store, StoreError};

/// Its keys are deleted when nobody has renewed it for its lifetime. Dropping it only ends the renewals.
pub struct Lease {
    store: Arc<Store>,
    lifetime: Duration,
    id: Mutex<LeaseId>,
}

impl Lease {
    /// Only the whole seconds of `lifetime` count.
    pub async fn grant(store: &Arc<Store>, lifetime: Duration) -> Result<Self, StoreError> {
        let id = Mutex::new(store.backend.grant(lifetime).await?);
        Ok(Self { store: Arc::clone(store), lifetime, id })
    }

    pub fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Begins the lifetime again. If the lease had expired, it works again, but its keys are gone.
    pub async fn renew(&self) -> Result<(), StoreError> {
        let id = self.store.renewed(Some(self.id()), self.lifetime).await?;
        *self.id.lock() = id;
        Ok(())
    }

    /// Deletes its keys now.
    pub async fn revoke(&self) -> Result<(), StoreError> {
        self.store.backend.revoke(self.id()).await
    }

    /// Writes `key`, which then ends with this lease.
    pub async fn register(&self, key: &str, value: String) -> Result<(), StoreError> {
        self.store.put_if(&[], &[self.put(key, value)]).await.map(drop)
    }

    /// Like [`Self::register`], but leaves an existing `key` alone.
    pub async fn register_if_absent(&self, key: &str, value: String) -> Result<(), StoreError> {
        self.store.put_if(&[(key, Expect::Absent)], &[self.put(key, value)]).await.map(drop)
    }

    /// A key that ends with this lease, to be written together with a lock.
    pub fn put(&self, key: &str, value: String) -> Put {
        Put { lease: Some(self.id()), ..Put::new(key, value) }
    }

    /// Whether `entry` ends with this lease.
    pub fn owns(&self, entry: &Entry) -> bool {
        entry.lease == Some(self.id())
    }

    fn id(&self) -> LeaseId {
        *self.id.lock()
    }
}

impl Store {
    /// Writes `key`, which is deleted `lifetime` after its last write. Every writer must name the same `lifetime`.
    pub async fn keep_for(
        &self,
        key: &str,
        value: String,
        lifetime: Duration,
    ) -> Result<(), StoreError> {
        let earlier = self.get(key).await?.and_then(|entry| entry.lease);
        let lease = Some(self.renewed(earlier, lifetime).await?);
        self.put_if(&[], &[Put { lease, ..Put::new(key, value) }]).await.map(drop)
    }

    /// Renews `lease`, or grants another one if that is gone.
    async fn renewed(
        &self,
        lease: Option<LeaseId>,
        lifetime: Duration,
    ) -> Result<LeaseId, StoreError> {
        match lease {
            Some(lease) if self.backend.renew(lease).await?.is_some() => Ok(lease),
            _ => self.backend.grant(lifetime).await,
        }
    }
}
