//! Replication slots: their names, their state, and the possible changes.

use pgcm_postgres::lsn::Lsn;

/// Prefix of the agent's slots. Slots with other names do not belong to the agent.
pub(crate) const PREFIX: &str = "pgcm_";

/// Postgres truncates or rejects longer names of slots and standbys.
pub(crate) const NAME_LIMIT: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the slot of node {node} would be named `{slot}`; expected at most {NAME_LIMIT} characters: \
     give the node a shorter name"
)]
pub(crate) struct NameTooLong {
    pub(crate) node: String,
    pub(crate) slot: String,
}

/// The name of the slot for `node`. Two nodes never have the same slot name.
///
/// Lower case letters and digits are kept. Every other byte becomes `_` and its two hex digits.
pub(crate) fn slot_name(node: &str) -> Result<String, NameTooLong> {
    let mut slot = PREFIX.to_owned();
    for byte in node.bytes() {
        match byte {
            b'a'..=b'z' | b'0'..=b'9' => slot.push(char::from(byte)),
            other => slot.push_str(&format!("_{other:02x}")),
        }
    }
    if slot.len() > NAME_LIMIT {
        return Err(NameTooLong { node: node.to_owned(), slot });
    }
    Ok(slot)
}

/// How much WAL slots may keep on a disk of `total` bytes if nobody has chosen a limit. A lost standby must not fill
/// the disk of the primary.
///
/// Some file systems change their size all the time. So this is a power of two, which changes rarely.
pub(crate) fn usual_wal_limit(total: Option<u64>) -> String {
    let tenth = (total.unwrap_or(u64::MAX) / 10) >> 20;
    let megabytes = 1 << tenth.clamp(64, 16 << 10).ilog2();
    format!("{megabytes}MB")
}

/// One slot, as `pg_replication_slots` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Slot {
    pub(crate) name: String,
    pub(crate) physical: bool,
    pub(crate) active: bool,
    pub(crate) temporary: bool,
    /// Invalidated: the WAL that it needs has been removed.
    pub(crate) lost: bool,
    /// The position from which it keeps WAL. `None` if it keeps none.
    pub(crate) restart: Option<Lsn>,
    /// It also keeps old row versions, for a standby that sent feedback.
    pub(crate) keeps_rows: bool,
    /// A logical slot that standbys may copy (Postgres 17).
    pub(crate) failover: bool,
    /// The server itself copied it from the primary.
    pub(crate) synced: bool,
}

/// Why a slot is dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Why {
    /// No node of the cluster uses a slot of that name.
    NodeLeft,
    /// It is the slot of this node itself, which needs none here.
    Own,
    /// It keeps no WAL, or not any more. A new slot replaces it.
    Useless,
    /// It was used while this node was the primary. It still keeps the row versions that its standby needed then,
    /// because nothing updates it any more. Through this standby's own feedback, it would prevent vacuum on the
    /// primary from removing those rows.
    KeepsRows,
    /// It is useless, and its node has lost the WAL that it needed.
    Lost { node: String },
    /// Slots are switched off.
    Off,
}

/// One change. Changes are independent, so if one fails the others still run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// With `reserve` the slot keeps WAL at once. Otherwise it does so from its first use.
    Create {
        slot: String,
        reserve: bool,
    },
    Advance {
        slot: String,
        to: Lsn,
    },
    Drop {
        slot: String,
        why: Why,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_standby_keeps_a_tenth_of_the_disk_at_most() {
        for (gigabytes, expected) in
            [(None, "16384MB"), (Some(0), "64MB"), (Some(20), "2048MB"), (Some(100), "8192MB")]
        {
            assert_eq!(usual_wal_limit(gigabytes.map(|size: u64| size << 30)), expected);
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "tests start real programs")]
    fn the_playbook_names_slots_as_the_agent_does() {
        let tasks = include_str!("../../../../deploy/ansible/roles/pgcm/tasks/standby.yml");
        let program = tasks.split('\'').find(|text| text.contains("sprintf")).expect("a program");
        for node in ["pg01", "PG-01.example_a", &"n".repeat(58), &"n".repeat(59)] {
            let mut perl = std::process::Command::new("perl");
            let output = perl.args(["-e", program, node]).output().expect("perl runs");
            let expected = slot_name(node).unwrap_or_default();
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
        }
    }
}
