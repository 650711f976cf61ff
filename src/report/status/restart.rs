//! What the store shows of a rolling restart that has not ended.

use serde::Serialize;

use crate::{
    model::{Attempt, FAILOVER, LOCK},
    operation::restart::{
        ROLLING,
        record::{KEY, Record},
    },
    store::{Snapshot, lock},
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UnfinishedRestart {
    pub started_at: String,
    /// Whether a restart holds the lock. That of a killed command stays for some seconds.
    pub is_running: bool,
    /// The nodes that are done.
    pub done: Vec<String>,
    /// `None` if it runs a command for each node. The store has only the hash of that.
    pub continue_with: Option<&'static str>,
}

impl UnfinishedRestart {
    pub(super) fn of(snapshot: &Snapshot) -> Option<Self> {
        let Record { started_at, plan, .. } = Record::of(snapshot.get(KEY)?)?;
        let is_running = snapshot.get(LOCK).is_some_and(|entry| {
            let purpose = entry.parsed::<Attempt>().unwrap_or_default().purpose;
            // A restart lends its lock to the step that stops the primary.
            purpose == ROLLING.purpose || (purpose == FAILOVER && lock::was_lent(entry))
        });
        let command = if plan.only_pending { "pgcm restart --pending" } else { "pgcm restart" };
        let continue_with = plan.command.is_empty().then_some(command);
        Some(Self { started_at, is_running, done: plan.done().cloned().collect(), continue_with })
    }
}
