//! What the store shows of a rolling restart that has not ended.

use serde::Serialize;

use crate::{
    model::{Attempt, LOCK},
    operation::restart::{
        ROLLING,
        record::{KEY, Record},
    },
    store::Snapshot,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UnfinishedRestart {
    pub started_at: String,
    /// Whether a restart holds the lock. That of a killed command stays for some seconds.
    pub is_running: bool,
    /// The nodes that are done.
    pub done: Vec<String>,
}

impl UnfinishedRestart {
    pub(super) fn of(snapshot: &Snapshot) -> Option<Self> {
        let Record { started_at, plan, .. } = Record::of(snapshot.get(KEY)?)?;
        let lock: Option<Attempt> = snapshot.get(LOCK).and_then(|it| it.parsed());
        let is_running = lock.is_some_and(|it| it.purpose == ROLLING.purpose);
        Some(Self { started_at, is_running, done: plan.done().cloned().collect() })
    }
}
