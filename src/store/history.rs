//! Keeps past operations and changes of the primary under `/history/`. The number of entries is limited.

use std::time::Duration;

use pgcm_system::{
    clock,
    error::chain,
    printable::{from_json, one_line},
};
use slog::{Logger, warn};
use tokio::time::timeout;

use crate::{
    model::{
        Change, Format, HISTORY, KEPT, Primary,
        change::{Entry, Kind, key},
        format::encode,
    },
    store::{self, Expect, Put, Snapshot, Store, StoreError, Swap},
};

/// Limit for each write. Clients must never wait for the history.
const LIMIT: Duration = Duration::from_secs(3);

/// A write to the history that is part of another transaction.
pub struct Record {
    pub(super) put: Put,
    pub(super) replaces: Option<Expect>,
}

impl Record {
    /// An entry for `change`, which happens now.
    pub fn new(change: &Change) -> Self {
        Self { put: Put::new(key(clock::unix_ms()), encode(change)), replaces: None }
    }

    /// Another `value` for `entry`. The transaction fails if that has changed since.
    pub fn replacing(entry: &store::Entry, value: String) -> Self {
        let replaces = Some(Expect::ModRevision(entry.mod_revision));
        Self { put: Put::new(&entry.key, value), replaces }
    }
}

/// Writes `value` under `key`, best effort: a failover also succeeds without its history entry.
///
/// Deletes entries beyond the limit. Also deletes the entry of a supervise that took this planned change to
/// `moved_to` for an unplanned one.
pub async fn append(
    store: &Store,
    key: &str,
    value: String,
    moved_to: Option<&Primary>,
    log: &Logger,
) {
    let work = async {
        store.put_if(&[], &[Put::new(key, value)]).await?;
        tidy(store, moved_to).await
    };
    let reason = match timeout(LIMIT, work).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => chain(&error).to_string(),
        Err(_) => format!("no answer within {LIMIT:?}"),
    };
    warn!(log, "cannot write the change of primary to the history"; "event" => "history.write.fail",
        "key" => key, "error" => reason);
}

/// Shows a `change` that has ended among the events of the store's platform, best effort.
pub async fn announce(store: &Store, change: &Change, log: &Logger) {
    if let Err(error) = store.backend.announce(change).await {
        warn!(log, "cannot create the event for a change of the primary"; "event" => "history.announce.fail",
            "error" => %chain(&error));
    }
}

/// Writes the entry for a `change` at `unix_ms`, unless it exists.
pub async fn append_once(store: &Store, unix_ms: u64, change: &Change) -> Result<Swap, StoreError> {
    let key = key(unix_ms);
    store.put_if(&[(&key, Expect::Absent)], &[Put::new(&key, encode(change))]).await
}

/// Writes an entry without a lock. If this call is abandoned, it cannot replace a later write.
pub async fn amend(store: &Store, entry: Put) -> Result<Swap, StoreError> {
    let before = store.get_all(&[&entry.key]).await?;
    store.put_if(&[before.unchanged(&entry.key.clone())], &[entry]).await
}

/// Deletes entries beyond the limit, best effort.
pub async fn trim(store: &Store, log: &Logger) {
    if let Ok(Err(error)) = timeout(LIMIT, tidy(store, None)).await {
        warn!(log, "cannot delete old history entries"; "event" => "history.trim.fail",
            "error" => %chain(&error));
    }
}

async fn tidy(store: &Store, moved_to: Option<&Primary>) -> Result<(), StoreError> {
    let mut snapshot = store.get_prefix(HISTORY).await?;
    snapshot.entries.sort_by(|a, b| a.key.cmp(&b.key));
    let excess = snapshot.entries.len().saturating_sub(KEPT);
    for (place, entry) in snapshot.entries.iter().enumerate() {
        let twice = moved_to.is_some_and(|primary| {
            serde_json::from_str::<Change>(&entry.value).is_ok_and(|change| {
                change.kind == Kind::Unplanned && change.new_primary.as_ref() == Some(primary)
            })
        });
        if place < excess || twice {
            store.delete_if(&entry.key, Expect::CreateRevision(entry.create_revision)).await?;
        }
    }
    Ok(())
}

/// Returns the history, newest first, and a message for each key that cannot be read.
///
/// # Errors
/// If etcd does not answer.
pub async fn read(store: &Store) -> Result<(Snapshot, Vec<Entry>, Vec<String>), StoreError> {
    let mut snapshot = store.get_prefix(HISTORY).await?;
    snapshot.entries.sort_by(|a, b| b.key.cmp(&a.key));
    let (mut entries, mut odd) = (Vec::new(), Vec::new());
    for entry in &snapshot.entries {
        match from_json(&entry.value) {
            Ok(change) => entries.push(Entry { key: entry.key.clone(), change }),
            Err(_) if Format::of(&entry.value).is_newer() => {
                odd.push(format!(
                    "a newer pgcm wrote {}; --output json shows it",
                    one_line(&entry.key)
                ));
            }
            Err(error) => odd.push(format!("{} cannot be read: {error}", one_line(&entry.key))),
        }
    }
    Ok((snapshot, entries, odd))
}
