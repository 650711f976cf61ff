//! Keeps the lock and the history up to date while an attempt runs.

use pgcm_system::clock;

use crate::{
    model::{
        Stage,
        change::{Kind, key},
        format::encode,
    },
    operation::{
        driver::{report::Report, run::Run},
        held_clients::HeldClients,
    },
    store::{Put, history, lock::LockError},
};

impl Run {
    /// Records that this attempt has begun, before it changes anything. If the process dies, only this record and the noted
    /// steps remain.
    pub(super) async fn record_begin(&self) {
        let readers = self.observed.lock().readers.clone();
        if readers.understand(&self.operation.history).is_ok() {
            self.history_key.get_or_init(|| key(clock::unix_ms()));
        }
        if let Some(Put { key, value, .. }) = self.record_of(Stage::Lock.name()) {
            history::append(&self.store, &key, value, None, &self.log).await;
        }
    }

    /// The history entry while `step` runs.
    pub fn record_of(&self, step: &'static str) -> Option<Put> {
        Some(Put::new(self.history_key.get()?, encode(&Report::running(self, step))))
    }

    /// Writes the current `step` to the lock and to the history.
    ///
    /// # Errors
    /// As [`Lock::update`](crate::store::lock::Lock::update).
    pub async fn note(&self, step: &'static str) -> Result<(), LockError> {
        let deadline = self.held.get().map_or(0, HeldClients::deadline_unix_ms);
        self.lock.update_with(step, deadline, self.record_of(step)).await
    }

    /// Writes the final `report` to the history, if the attempt has an entry there or ran unattended.
    pub(super) async fn record_end(&self, report: &Report) {
        if self.operation.is_unattended {
            self.history_key.get_or_init(|| key(clock::unix_ms()));
        }
        let Some(key) = self.history_key.get() else { return };
        // A supervise may have taken a planned promotion for an unplanned one.
        let has_moved = report.kind == Kind::Planned && report.new_primary != report.old_primary;
        let moved_to = report.new_primary.as_ref().filter(|_| has_moved);
        let entry = encode(report);
        let change = serde_json::from_str(&entry);
        history::append(&self.store, key, entry, moved_to, &self.log).await;
        if let Ok(change) = change {
            history::announce(&self.store, &change, &self.log).await;
        }
    }
}
