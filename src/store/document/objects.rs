//! What a server must offer to hold the document: objects that are replaced whole, unless somebody else was first.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    model::Change,
    store::{LeaseId, StoreError},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    /// All keys.
    State,
    /// The values of old history entries.
    Archive,
    /// Its text is a [`Renewal`].
    Lease(LeaseId),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// Empty if the object was created for pgcm, which has not written it yet.
    pub text: String,
    /// It differs after each change. Versions have no order.
    pub version: String,
}

/// The last renewal of a lease.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Renewal {
    pub lifetime_s: u32,
    /// By the clock of the holder, so no lease ends because of this value.
    pub renewed_unix_ms: u64,
}

impl Renewal {
    /// A text that cannot be read counts as a lease without a lifetime.
    pub fn of(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    pub fn lifetime(self) -> Duration {
        Duration::from_secs(self.lifetime_s.into())
    }
}

/// What a watch reports about [`Name::State`].
pub enum Watched {
    /// All changes from now on will be reported.
    Begun,
    Changed(Object),
    Deleted,
}

/// Every call except `watch` has a time limit, and never returns outdated values.
#[tonic::async_trait]
pub trait Objects: Send + Sync {
    /// What an error message calls the object.
    fn describe(&self, name: Name) -> String;

    async fn get(&self, name: Name) -> Result<Option<Object>, StoreError>;

    /// Writes an object that still has this `version`, or creates one without. Returns its new version, or `None` if
    /// somebody else was first.
    async fn put(
        &self,
        name: Name,
        text: &str,
        version: Option<&str>,
    ) -> Result<Option<String>, StoreError>;

    /// Deletes an object, unless a `version` is given and it has another one. Returns whether it is gone.
    async fn delete(&self, name: Name, version: Option<&str>) -> Result<bool, StoreError>;

    async fn leases(&self) -> Result<Vec<(LeaseId, Object)>, StoreError>;

    /// Reports the present state and its changes. Returns when the watch has ended.
    async fn watch(&self, report: &(dyn Fn(Watched) + Sync)) -> Result<(), StoreError>;

    /// See [`Backend::announce`](crate::store::backend::Backend::announce).
    async fn announce(&self, _change: &Change) -> Result<(), StoreError> {
        Ok(())
    }
}
