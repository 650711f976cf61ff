//! Restores what a failover has changed in Patroni, once it has ended. Nothing there expires by itself.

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
            restore, shortcut, standby_names,
        },
    },
    model::{Attempt, FAILOVER, LOCK},
    store::Store,
};

/// Looks at the settings after each poll, on every node. One restore may wait for long, so each has its own loop. Ends at the stop.
pub(super) async fn run(manager: Arc<PatroniManager>, context: TaskContext) {
    let strictness = async {
        let mut context = context.clone();
        while context.next_as_primary().await.is_some() {
            if let Err(error) = put_back(&manager.api, &context.store).await {
                warn!(context.log, "cannot restore the settings of Patroni, trying again";
                    "event" => "patroni.count.fail", "error" => %chain(&error));
            }
            let is_left = *manager.has_withdrawn_request.lock();
            if is_left && let Err(error) = manager.api.finish_withdrawal().await {
                warn!(context.log, "cannot remove pgcm's withdrawn switchover from Patroni, trying again";
                    "event" => "patroni.withdrawal.fail", "error" => %chain(&error));
            }
        }
    };
    let mode = async {
        let mut context = context.clone();
        while let Some(timeline) = context.next_poll().await {
            if let Err(error) = manager.restore_mode(timeline.is_some(), &context).await {
                warn!(context.log, "cannot switch synchronous_mode off again, trying again";
                    "event" => "patroni.mode.fail", "error" => %chain(&error));
            }
        }
    };
    tokio::join!(strictness, mode, standby_names::run(&manager, context.clone()));
}

/// Restores `synchronous_mode_strict` and `synchronous_node_count`, and removes what a restore has left.
async fn put_back(api: &Api, store: &Store) -> Result<(), PatroniError> {
    let now = api.dynamic().await?;
    restore::remove_if_resumed(api, &now).await?;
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
