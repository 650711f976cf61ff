//! Keeps the values of old history entries out of the state, which each write sends to all agents.
//!
//! A value is first copied to the archive, and then dropped from the state. Its key stays there, so only the state says
//! which keys exist.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    model::{HISTORY, LOCK},
    store::{
        Revision, StoreError,
        document::{
            Document, encode,
            objects::Name,
            state::{Key, State},
        },
    },
};

/// Older entries are deleted beyond this size in JSON. Consul accepts 512 kB, after an encoding that adds a third.
const MOST_BYTES: usize = 320_000;

#[derive(Default, Serialize, Deserialize)]
pub struct Archive {
    /// Each value with the revision at which it was written.
    values: BTreeMap<String, (Revision, String)>,
}

impl Archive {
    /// The value of a `key` of the state, wherever it is.
    pub(super) fn value<'a>(&'a self, name: &str, key: &'a Key) -> Option<&'a String> {
        let archived = self.values.get(name).filter(|(revision, _)| *revision == key.modified);
        key.value.as_ref().or(archived.map(|(_, value)| value))
    }

    /// The archive with the newest history entries of `state`.
    fn refilled(&self, state: &State) -> Self {
        let mut bytes = 0;
        let values = history(state)
            .filter_map(|(name, key)| {
                Some((name.clone(), (key.modified, self.value(name, key)?.clone())))
            })
            .take_while(|entry| {
                bytes += serde_json::to_string(entry).map_or(0, |it| it.len());
                bytes <= MOST_BYTES
            });
        Self { values: values.collect() }
    }
}

/// The entries, newest first. Those of the passive cluster of a major upgrade are few, and stay in the state.
fn history(state: &State) -> impl Iterator<Item = (&String, &Key)> {
    state.below(HISTORY).rev()
}

impl Document {
    /// The archive, and the version of its object if that exists.
    async fn read_archive(&self) -> Result<(Arc<Archive>, Option<String>), StoreError> {
        let Some(object) = self.objects.get(Name::Archive).await? else {
            return Ok(Default::default());
        };
        let archive = Arc::new(self.decode(Name::Archive, &object.text)?);
        *self.archive.lock() = Arc::clone(&archive);
        Ok((archive, Some(object.version)))
    }

    /// An archive with the values of `keys`, unless they were deleted meanwhile.
    pub(super) async fn archive_for(
        &self,
        keys: &[(&String, &Key)],
    ) -> Result<Arc<Archive>, StoreError> {
        let known = Arc::clone(&self.archive.lock());
        if keys.iter().all(|(name, key)| known.value(name, key).is_some()) {
            return Ok(known);
        }
        Ok(self.read_archive().await?.0)
    }

    /// Moves all entries but the newest, which a new primary reads before it publishes itself.
    pub(super) async fn archive_history(&self) -> Result<(), StoreError> {
        let state = self.recent().await?.state;
        // Clients may wait for the writes of the lock's holder.
        if state.keys.contains_key(LOCK)
            || history(&state).skip(1).all(|(_, it)| it.value.is_none())
        {
            return Ok(());
        }
        // In this order, whoever writes the next archive has read a later state, and keeps all that is still needed.
        let (old, version) = self.read_archive().await?;
        let read = self.current().await?.state;
        let new = old.refilled(&read);
        if self.objects.put(Name::Archive, &encode(&new), version.as_deref()).await?.is_none() {
            return Ok(());
        }
        let drop_values = |state: &mut State| {
            for (name, key) in history(&read).skip(1) {
                match state.keys.get_mut(name).filter(|it| it.modified == key.modified) {
                    Some(key) if new.values.contains_key(name) => key.value = None,
                    Some(_) => drop(state.keys.remove(name)),
                    None => {}
                }
            }
            true
        };
        self.update(&drop_values).await.map(drop)
    }
}
