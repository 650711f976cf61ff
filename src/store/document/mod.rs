//! A store on a server that only compares and replaces single objects.
//!
//! All keys are in one JSON document. A transaction changes a copy, writes it if the object still has the version of that
//! copy, and otherwise begins again.

pub mod archive;
mod cache;
mod leases;
pub mod objects;
pub mod state;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use pgcm_system::{clock, error::chain};
use serde::{Serialize, de::DeserializeOwned};
use slog::{Logger, warn};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    model::{Change, Check, Finding, Format, format::MARKER, upgrade::INTENT},
    store::{
        Entry, Expect, LeaseId, Put, Snapshot, StoreError, Swap,
        backend::{Backend, Selection, Write},
        document::{
            archive::Archive,
            cache::{Cache, Versioned},
            leases::{Expiries, OwnLease},
            objects::{Name, Objects},
            state::State,
        },
    },
};

/// For how long a write is repeated while others come first.
const CONTENTION_LIMIT: Duration = Duration::from_secs(10);
/// The longest wait before the third try. It doubles with each further one, up to the second value.
const BACKOFF_MS: (u64, u64) = (20, 640);

/// How many times more often leases are swept during the switch of an upgrade. Its intent must expire before its pause.
const URGENT_SWEEPS: u32 = 8;

/// A connection to such a store. Its keys need no namespace.
pub struct Document {
    objects: Box<dyn Objects>,
    cache: watch::Sender<Cache>,
    watch_turn: tokio::sync::Mutex<()>,
    archive: Mutex<Arc<Archive>>,
    own_leases: Mutex<BTreeMap<LeaseId, OwnLease>>,
}

impl Document {
    pub fn new(objects: impl Objects + 'static) -> Self {
        let (cache, watch_turn, archive, own_leases) = Default::default();
        Self { objects: Box::new(objects), cache, watch_turn, archive, own_leases }
    }

    /// Writes the state as `change` leaves it, unless that returns false. It may be called several times.
    async fn update(
        &self,
        change: &(dyn Fn(&mut State) -> bool + Sync),
    ) -> Result<Swap, StoreError> {
        let (begun, mut backoff_ms, mut cached) = (Instant::now(), BACKOFF_MS.0, self.cached());
        while begun.elapsed() < CONTENTION_LIMIT {
            // A write proves that the copy was current. Any other result needs a read.
            let (old, is_current) = match cached.take() {
                Some(copy) => (copy, false),
                None => (self.current().await?, true),
            };
            let mut new = old.state.successor(clock::unix_ms());
            let is_wanted = change(&mut new);
            if is_wanted && new.keys != old.state.keys {
                let (asked, revision) = (Instant::now(), new.revision);
                let written =
                    self.objects.put(Name::State, &encode(&new), old.version.as_deref()).await;
                if let version @ Some(_) = written.inspect_err(|_| self.doubt())? {
                    self.confirm(Versioned { state: Arc::new(new), version }, asked);
                    return Ok(Swap::Done(revision));
                }
            } else if is_current {
                return Ok(if is_wanted { Swap::Done(old.state.revision) } else { Swap::Changed });
            }
            if is_current {
                sleep(Duration::from_millis(random() % backoff_ms)).await;
                backoff_ms = BACKOFF_MS.1.min(2 * backoff_ms);
            }
        }
        Err(self.contended(Name::State))
    }

    async fn snapshot(&self, state: &State, selection: &Selection) -> Result<Snapshot, StoreError> {
        let (keys, is_bare) =
            (state.select(selection), matches!(selection, Selection::Revisions(_)));
        let archive = self.archive_for(if is_bare { &[] } else { &keys }).await?;
        let entries = keys.into_iter().filter_map(|(name, key)| {
            Some(Entry {
                key: name.clone(),
                value: if is_bare { String::new() } else { archive.value(name, key)?.clone() },
                create_revision: key.created,
                mod_revision: key.modified,
                lease: key.lease,
            })
        });
        Ok(Snapshot { revision: state.revision, entries: entries.collect() })
    }

    fn decode<T: DeserializeOwned + Default>(
        &self,
        name: Name,
        text: &str,
    ) -> Result<T, StoreError> {
        if text.is_empty() {
            return Ok(T::default());
        }
        serde_json::from_str(text).map_err(|error| StoreError::Refused {
            message: format!(
                "{} has a value that pgcm has not written, and pgcm does not replace it; configure another name, or \
                 delete it if it belongs to pgcm and is damaged",
                self.objects.describe(name)
            ),
            source: error.into(),
        })
    }

    fn contended(&self, name: Name) -> StoreError {
        let message = format!("cannot write {}", self.objects.describe(name));
        StoreError::Refused { message, source: "others keep changing it".into() }
    }
}

/// JSON with the marker of the format. A marker that `value` has kept among its unknown fields stays.
fn encode(value: &impl Serialize) -> String {
    let mut json = serde_json::json!(value);
    if json[MARKER].is_null() {
        json[MARKER] = serde_json::json!(Format::OURS);
    }
    json.to_string()
}

fn random() -> u64 {
    RandomState::new().hash_one(0)
}

#[tonic::async_trait]
impl Backend for Document {
    async fn read(&self, selection: Selection) -> Result<Snapshot, StoreError> {
        self.snapshot(&self.current().await?.state, &selection).await
    }

    async fn read_recent(&self, selection: Selection) -> Result<Snapshot, StoreError> {
        self.snapshot(&self.recent().await?.state, &selection).await
    }

    async fn transact(
        &self,
        expect: Vec<(String, Expect)>,
        writes: Vec<Write>,
    ) -> Result<Swap, StoreError> {
        let is_met = |state: &State| expect.iter().all(|it| state.meets(it));
        for write in &writes {
            if let Write::Put(Put { lease: Some(lease), .. }) = write
                && let Err(error) = self.require_lease(*lease).await
            {
                // The holder of a lock learns from its condition that the lock has expired.
                let is_refused = matches!(error, StoreError::Refused { .. });
                let has_changed = is_refused && !is_met(&self.current().await?.state);
                return if has_changed { Ok(Swap::Changed) } else { Err(error) };
            }
        }
        let change = |state: &mut State| {
            let is_wanted = is_met(state);
            writes.iter().for_each(|write| state.apply(write.clone()));
            is_wanted
        };
        self.update(&change).await
    }

    async fn grant(&self, lifetime: Duration) -> Result<LeaseId, StoreError> {
        self.grant_lease(lifetime).await
    }

    async fn renew(&self, lease: LeaseId) -> Result<Option<Duration>, StoreError> {
        self.renew_lease(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), StoreError> {
        self.objects.delete(Name::Lease(lease), None).await?;
        self.remove_keys_of(&[lease]).await
    }

    async fn watch(&self, prefix: String, wake: &Notify) -> Result<(), StoreError> {
        tokio::select! {
            ended = self.run_watch() => ended,
            never = self.notify(&prefix, wake) => match never {},
        }
    }

    async fn maintain(&self, interval: Duration, log: &Logger) -> Infallible {
        let (mut expiries, mut was_refused) = (Expiries::default(), false);
        loop {
            let swept = self.sweep(&mut expiries).await;
            expiries.has_failed = swept.is_err();
            let is_urgent = self.cache.borrow().has(INTENT);
            let next = Instant::now() + if is_urgent { interval / URGENT_SWEEPS } else { interval };
            let next = swept.iter().flatten().fold(next, |next, due| next.min(*due));
            let error = swept.and(self.archive_history().await).err();
            let refusal = error.filter(|it| matches!(it, StoreError::Refused { .. }));
            if let Some(error) = refusal.as_ref().filter(|_| !was_refused) {
                warn!(log, "cannot remove expired keys from the store, or archive its history; trying again";
                    "event" => "store.maintain.fail", "error" => %chain(error));
            }
            was_refused = refusal.is_some();
            let _ = timeout_at(
                next,
                self.cache.subscribe().wait_for(|it| !is_urgent && it.has(INTENT)),
            )
            .await;
        }
    }

    async fn expire_abandoned(&self) -> Result<(), StoreError> {
        self.sweep_abandoned().await
    }

    async fn check_write_access(&self) -> Result<(), StoreError> {
        // No such lease is ever granted.
        self.objects.delete(Name::Lease(LeaseId(i64::MAX)), None).await.map(drop)
    }

    async fn remove_if_empty(&self) -> Result<(), StoreError> {
        let Versioned { state, version } = self.current().await?;
        if state.keys.is_empty()
            && version.is_some()
            && self.objects.delete(Name::State, version.as_deref()).await?
        {
            self.objects.delete(Name::Archive, None).await?;
            for (lease, object) in self.objects.leases().await? {
                self.objects.delete(Name::Lease(lease), Some(&object.version)).await?;
            }
        }
        Ok(())
    }

    async fn announce(&self, change: &Change) -> Result<(), StoreError> {
        self.objects.announce(change).await
    }

    async fn problems(&self, _key: String) -> Vec<Finding> {
        let error = self.objects.leases().await.err();
        let words =
            error.map(|it| format!("locks and registrations may not expire: {}", chain(&it)));
        Vec::from_iter(words.map(|it| Check::StoreLeases.warn(it, "")))
    }
}
