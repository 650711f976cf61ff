//! Restores the settings of Patroni that a failover has changed, once it has ended. They do not expire by themselves.

use std::sync::Arc;

use pgcm_system::{clock, error::chain};
use serde_json::json;
use slog::warn;

use crate::{
    manager::{
        TaskContext,
        patroni::{
            PatroniManager,
            answers::BeforeStrict,
            api::{Api, PatroniError},
            shortcut,
        },
    },
    model::{Attempt, FAILOVER, LOCK},
    store::Store,
};

/// Looks at the settings after each poll, on every node. Ends at the stop.
pub(super) async fn run(manager: Arc<PatroniManager>, mut context: TaskContext) {
    while let Some(timeline) = context.next_poll().await {
        let is_primary = timeline.is_some();
        let strictness = async {
            if is_primary {
                strict_mode_and_count(&manager.api, &context.store).await
            } else {
                Ok(())
            }
        };
        let (strictness, mode) =
            tokio::join!(strictness, manager.restore_mode(is_primary, &context));
        if let Err(error) = strictness {
            warn!(context.log, "cannot restore the settings of Patroni, trying again";
                "event" => "patroni.count.fail", "error" => %chain(&error));
        }
        if let Err(error) = mode {
            warn!(context.log, "cannot switch synchronous_mode off again, trying again";
                "event" => "patroni.mode.fail", "error" => %chain(&error));
        }
    }
}

/// Restores `synchronous_mode_strict` and `synchronous_node_count`.
async fn strict_mode_and_count(api: &Api, store: &Store) -> Result<(), PatroniError> {
    let now = api.dynamic().await?;
    if let Some(before) = &now.before_strict
        && !is_needed(store, &before.until).await
    {
        before.restore(api).await?;
    }
    match &now.before_pgcm {
        Some(before) if !is_needed(store, &before.until).await => {
            api.restore_synchronous(&now).await
        }
        _ => Ok(()),
    }
}

impl BeforeStrict {
    pub(super) async fn restore(&self, api: &Api) -> Result<(), PatroniError> {
        api.configure(
            &json!({"synchronous_mode_strict": self.synchronous_mode_strict, shortcut::KEY: null}),
        )
        .await
    }
}

/// Whether a failover may still need a changed setting. If the store does not say, the setting is needed `until` then.
pub(super) async fn is_needed(store: &Store, until: &str) -> bool {
    match store.get(LOCK).await {
        // The lock expires if its failover has died.
        Ok(lock) => lock.is_some_and(|lock| is_of_failover(&lock.value)),
        Err(_) => !clock::is_over(Some(until)),
    }
}

/// Whether a failover holds this lock, and not `pgcm with-lock`.
pub(super) fn is_of_failover(lock: &str) -> bool {
    serde_json::from_str::<Attempt>(lock).map_or(true, |attempt| attempt.purpose == FAILOVER)
}
