//! Makes all standbys synchronous for a while, so that the one that Patroni is to promote is among them.
//!
//! Patroni chooses its synchronous standbys by itself. Only their number can be set, with `synchronous_node_count`.

use pgcm_postgres::{observer::Walsender, standby::Standby};

use crate::manager::patroni::answers::{Cluster, Dynamic};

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
        standby.state == "streaming"
            && member.is_some_and(|it| dynamic.may_choose(it, cluster.leader()))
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
