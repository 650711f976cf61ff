//! Makes all standbys synchronous for a while, so that the one that Patroni is to promote is among them.
//!
//! Patroni chooses its synchronous standbys by itself. Only their number can be set, with `synchronous_node_count`.

use std::sync::Arc;

use pgcm_postgres::{observer::Walsender, standby::Standby};
use pgcm_system::{clock, error::chain};
use slog::warn;

use crate::{
    manager::{
        Surroundings,
        patroni::{
            answers::{Cluster, Dynamic},
            api::{Api, PatroniError},
        },
    },
    model::{Attempt, FAILOVER, LOCK},
    store::Store,
};

/// A standby that lacks less WAL can become synchronous without a long wait for every commit.
const NEARLY_NOTHING_BYTES: u64 = 16 << 20;

/// Why all standbys cannot become synchronous for a moment.
#[derive(Debug, thiserror::Error)]
#[error(
    "every commit would wait for {name}, which lacks {} MB of WAL; wait until it has caught up, or name no target",
    missing_bytes >> 20
)]
pub(super) struct TooSlow {
    name: String,
    missing_bytes: u64,
}

/// How many standbys can become synchronous, and another one that could, but would delay every commit for long.
pub(super) fn of_all(
    cluster: &Cluster,
    dynamic: &Dynamic,
    standbys: &[Standby],
    walsenders: &[Walsender],
) -> (usize, Option<TooSlow>) {
    let may = |standby: &&Standby| {
        let member = cluster.members.iter().find(|member| member.name == standby.name);
        standby.state == "streaming" && member.is_some_and(|member| member.tags.allow_synchronous())
    };
    // A standby with `recovery_min_apply_delay` stores WAL at once, but replays it late.
    let missing = |standby: &Standby| {
        let is_its =
            |it: &&Walsender| it.application == standby.name && !it.is_logical && !it.is_backup;
        match walsenders.iter().find(is_its) {
            Some(sender) if !dynamic.waits_for_replay() => sender.behind_bytes,
            _ => standby.replay_lag_bytes,
        }
    };
    let (quick, slow): (Vec<_>, Vec<_>) =
        standbys.iter().filter(may).partition(|it| missing(it) <= NEARLY_NOTHING_BYTES);
    let too_slow = |it: &&Standby| TooSlow { name: it.name.clone(), missing_bytes: missing(it) };
    (quick.len(), slow.first().map(too_slow))
}

/// Restores the settings that a failover has changed, once it has ended. Runs on every node and acts where the primary
/// is. Ends at the stop.
pub async fn run(api: Arc<Api>, mut around: Surroundings) {
    while around.next_as_primary().await.is_some() {
        if let Err(error) = restore(&api, &around.store).await {
            warn!(around.log, "cannot restore the settings of Patroni, trying again"; "event" => "patroni.count.fail",
                "error" => %chain(&error));
        }
    }
}

async fn restore(api: &Api, store: &Store) -> Result<(), PatroniError> {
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
