//! What the move ends or empties on the primary, apart from sessions. No IO.

use pgcm_postgres::observer::Walsender;

use crate::model::{Check, Finding, Observation};

/// If a WAL receiver is further behind, it needs older segments than the current one.
const WALSENDER_BACKLOG_BYTES: u64 = 16 << 20;

/// Receivers of WAL that are not nodes of the cluster. The move disconnects them, so one that is far behind would miss
/// changes.
pub(crate) fn walsenders(seen: &Observation, all: &[Walsender]) -> Vec<Finding> {
    let others = all.iter().filter(|one| one.is_logical || seen.member(&one.application).is_none());
    let judge = |one: &Walsender| {
        let Walsender { application, pid, behind_bytes, .. } = one;
        if one.is_backup {
            let words = format!(
                "a base backup runs ({application:?}, PID {pid}) and fails when the primary stops"
            );
            return Check::Walsenders.warn(words, "wait for it if you need it");
        }
        let words = format!(
            "the move disconnects {application:?} (PID {pid}), which must connect to the new primary"
        );
        let check = if one.is_logical { Check::LogicalReplication } else { Check::Walsenders };
        if *behind_bytes <= WALSENDER_BACKLOG_BYTES {
            return check.warn(words, "");
        }
        let words = format!("{words}. It is {} MB behind", behind_bytes >> 20);
        check.refuse(words, "wait until it has caught up, unless its slot is on the target too")
    };
    others.map(judge).collect()
}

/// Tables that are empty on the new primary, as after a crash.
pub(crate) fn unlogged_tables(names: &[String]) -> Option<Finding> {
    let shown = names.iter().take(5).cloned().collect::<Vec<_>>().join(", ");
    let others = if names.len() > 5 { " and others" } else { "" };
    let words = format!("every failover empties unlogged tables: {shown}{others}");
    let remedy = "if you need their rows, first run ALTER TABLE … SET LOGGED, which locks the table while it is copied";
    (!names.is_empty()).then(|| Check::UnloggedTables.warn(words, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{manager::pacemaker::tests::recorded, model::Severity};

    #[test]
    fn a_receiver_of_wal_that_is_far_behind_refuses_and_a_near_one_warns() {
        let seen = recorded("healthy").remove(0).1;
        let walsender = |application: &str, is_logical, is_backup, behind_bytes| Walsender {
            application: application.to_owned(),
            pid: 4711,
            is_logical,
            is_backup,
            behind_bytes,
        };
        for (one, expected) in [
            (walsender("pg02", false, false, 1 << 30), None),
            (walsender("sub", true, false, 0), Some(("logical-replication", Severity::Warn))),
            (
                walsender("sub", true, false, 17 << 20),
                Some(("logical-replication", Severity::Refuse)),
            ),
            (walsender("pg02", true, false, 0), Some(("logical-replication", Severity::Warn))),
            (walsender("pg_receivewal", false, false, 0), Some(("walsenders", Severity::Warn))),
            (
                walsender("pg_receivewal", false, false, 17 << 20),
                Some(("walsenders", Severity::Refuse)),
            ),
            (
                walsender("pg_basebackup", false, true, 17 << 20),
                Some(("walsenders", Severity::Warn)),
            ),
        ] {
            let found = walsenders(&seen, std::slice::from_ref(&one));
            let found = found.first().map(|finding| (finding.check.name(), finding.severity));
            assert_eq!(found, expected, "{one:?}");
        }
    }
}
