//! Decides whether a node soon runs out of something. No IO. Each sentence says what to do.

use std::path::Path;

use pgcm_postgres::observer::supplies::Supplies;
use pgcm_system::disk::Space;

use crate::{
    manager::profile::{Advice, Profile},
    model::{Check, Component, Finding, finding::joined},
};

/// With less free space, a checkpoint or the WAL of a promotion may stop Postgres.
const LEAST_FREE_BYTES: u64 = 256 << 20;
/// With less free space than this and a tenth of the disk, the operator is warned.
const LITTLE_FREE_BYTES: u64 = 5 << 30;
/// From here on, PgBouncer may soon refuse clients. While a planned failover holds them, applications open more
/// connections than usual.
const MANY_CLIENTS_PERCENT: u64 = 95;

/// The component of the health for what was `found`.
pub(crate) fn component(found: impl IntoIterator<Item = Finding>) -> Component {
    Component::of("resources", joined(found), "nothing runs out soon")
}

/// What a server is about to run out of. `is_target`: the primary is about to move there.
pub(crate) fn supplies(
    node: &str,
    supplies: &Supplies,
    is_target: bool,
    manager: &dyn Profile,
) -> Vec<Finding> {
    let Supplies { used, connections, walsenders, max_walsenders, short_slots, lost_slots } =
        supplies;
    let mut found = Vec::new();
    if used * 20 >= connections * 19 {
        let words = format!("{used} of {connections} connections are in use on {node}");
        let remedy = "close some, make the pools of PgBouncer smaller, or raise max_connections on all nodes";
        found.push(Check::Resources.warn(words, remedy));
    }
    if !short_slots.is_empty() {
        let (slots, limit) = (short_slots.join(", "), manager.advice(Advice::SlotLimit));
        let words =
            format!("the slots {slots} on {node} will soon lose WAL that their receivers need");
        let remedy =
            format!("start these receivers, or raise the limit of WAL for slots ({limit})");
        found.push(Check::Resources.warn(words, remedy));
    }
    if !lost_slots.is_empty() {
        let slots = lost_slots.join(", ");
        let words = format!(
            "the slots {slots} on {node} have lost WAL, so their receivers cannot continue"
        );
        let remedy = "drop these slots, and set up their receivers again (for a standby: \
                      docs/guides/failures.md#a-standby-does-not-follow)";
        found.push(Check::Resources.warn(words, remedy));
    }
    if walsenders >= max_walsenders {
        let words = format!(
            "all {max_walsenders} connections for replication are in use on {node}, so no other standby can connect"
        );
        let remedy =
            "end some (SELECT * FROM pg_stat_replication), or raise max_wal_senders on all nodes";
        // The old primary asks the new one whether it has all WAL, and then follows it.
        found.push(Check::Resources.refuse_if(is_target, words, remedy));
    }
    found
}

/// Whether the PgBouncer at `place` soon has more clients than it accepts.
pub(crate) fn clients(place: &str, used: u64, most: u64) -> Option<Finding> {
    let words = format!(
        "{} of {most} client connections are in use at the PgBouncer {place}, and it refuses more than that", // The console is open even if there are too many.
        used.min(most)
    );
    let remedy = "close some, or raise max_client_conn in its template";
    (used * 100 >= most * MANY_CLIENTS_PERCENT).then(|| Check::Resources.warn(words, remedy))
}

/// Whether the PgBouncer at `place` soon cannot open another socket. After a pause it needs more than usual.
pub(crate) fn open_files(place: &str, used: u64, most: u64) -> Option<Finding> {
    let words = format!(
        "the PgBouncer {place} has {used} connections to clients and servers, and may open only {most} files"
    );
    let remedy = "raise LimitNOFILE in its unit, and restart it";
    (used * 100 >= most.saturating_mul(MANY_CLIENTS_PERCENT))
        .then(|| Check::Resources.warn(words, remedy))
}

/// Whether the file system of `place` has enough space. Too little space prevents the failover only on the primary and
/// on the target.
pub(crate) fn disk(node: &str, place: &Path, space: Space, is_needed: bool) -> Option<Finding> {
    let Space { free_bytes, total_bytes } = space;
    let message = format!(
        "only {} of {} MB are free at {} on {node}",
        free_bytes >> 20,
        total_bytes >> 20,
        place.display()
    );
    let remedy = "free some space, or Postgres may stop";
    let little = (total_bytes / 10).clamp(LEAST_FREE_BYTES, LITTLE_FREE_BYTES);
    let refuses = free_bytes < LEAST_FREE_BYTES && is_needed;
    (free_bytes < little).then(|| Check::DiskSpace.refuse_if(refuses, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Severity;

    #[test]
    fn the_last_connections_and_lost_wal_are_told_before_anybody_is_refused() {
        let of = |used, slots: &[&str]| {
            let short_slots = slots.iter().map(|&slot| slot.to_owned()).collect();
            let all = Supplies { used, connections: 97, max_walsenders: 10, ..Supplies::default() };
            let found = supplies(
                "pg01",
                &Supplies { short_slots, ..all },
                true,
                &crate::manager::pacemaker::profile::Pacemaker,
            );
            found.into_iter().map(|finding| finding.message).collect::<Vec<_>>()
        };
        assert_eq!(of(92, &[]), [""; 0]);
        assert!(of(93, &[])[0].starts_with("93 of 97 connections are in use on pg01"));
        assert!(
            of(0, &["pgcm_pg02"])[0].starts_with("the slots pgcm_pg02 on pg01 will soon lose WAL")
        );
    }

    #[test]
    fn too_little_space_refuses_only_where_the_primary_is_or_moves_to() {
        let severity = |free_bytes, is_needed| {
            let space = Space { free_bytes, total_bytes: 1 << 40 };
            disk("pg01", Path::new("/data"), space, is_needed).map(|finding| finding.severity)
        };
        assert_eq!(severity(LITTLE_FREE_BYTES, true), None);
        assert_eq!(severity(LITTLE_FREE_BYTES - 1, true), Some(Severity::Warn));
        let space = Space { free_bytes: 1 << 30, total_bytes: 9 << 30 };
        assert_eq!(disk("pg01", Path::new("/data"), space, false), None);
        assert_eq!(severity(LEAST_FREE_BYTES - 1, true), Some(Severity::Refuse));
        assert_eq!(severity(LEAST_FREE_BYTES - 1, false), Some(Severity::Warn));
    }
}
