//! Stores past changes of the primary in etcd under `/history/`. The number of entries is limited.

use std::time::Duration;

use pgcm_system::{
    error::chain,
    printable::{from_json, one_line},
};
use slog::{Logger, warn};
use tokio::time::timeout;

use crate::{
    model::{
        Change, Format, HISTORY, KEPT, Primary,
        change::{Entry, Kind},
    },
    store::{Expect, Put, Snapshot, Store, StoreError},
};

/// Limit for each write. Clients must never wait for the history.
const LIMIT: Duration = Duration::from_secs(3);

/// Writes `value` under `key`, best effort: a failover also succeeds without its history entry.
///
/// Deletes entries beyond the limit. Also deletes the entry of a supervise that took this planned change to
/// `moved_to` for an unplanned one.
pub async fn write(
    store: &Store,
    key: &str,
    value: String,
    moved_to: Option<&Primary>,
    log: &Logger,
) {
    let work = async {
        let put = Put { key: key.to_owned(), value, lease: 0 };
        store.put_if(&[], &[put]).await?;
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
