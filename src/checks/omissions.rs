//! Decides what a server's configuration lacks. Nobody notices it until something else fails. No IO. Each sentence says
//! what to do.

use pgcm_postgres::observer::omissions::Omissions;

use crate::{manager::Observation, model::finding::Finding};

pub(crate) fn findings(node: &str, seen: &Observation, found: &Omissions) -> Vec<Finding> {
    let Omissions { pending_restart, has_no_log, without_wal, errors, sender_timeout } = found;
    let mut findings = Vec::new();
    if !pending_restart.is_empty() {
        let words = format!(
            "{} changed on {node}, and Postgres uses that only after a restart; check the new values, and restart it \
             as described in docs/operations.md, \"Change a setting of Postgres\"",
            pending_restart.join(", ")
        );
        findings.push(Finding::warn("pending-restart", words));
    }
    if !errors.is_empty() {
        let words = format!(
            "Postgres on {node} would not start again, because its configuration has errors: {}; correct them, and run \
             there: SELECT pg_reload_conf()",
            errors.join("; ")
        );
        findings.push(Finding::warn("pending-restart", words));
    }
    if *has_no_log {
        let words = format!(
            "the log of Postgres on {node} is lost, because its output goes to /dev/null; set logging_collector = on, \
             which takes effect at its next restart"
        );
        findings.push(Finding::warn("server-log", words));
    }
    if let Some(timeout) = sender_timeout {
        let words = format!(
            "wal_sender_timeout is {timeout} on {node} (0: no limit). If the synchronous standby hangs, commits wait \
             that long; with Patroni, run: patronictl edit-config --pg wal_sender_timeout=5s, otherwise on all nodes: \
             ALTER SYSTEM SET wal_sender_timeout = '5s', and SELECT pg_reload_conf()"
        );
        findings.push(Finding::warn("wal-sender-timeout", words));
    }
    let standbys = without_wal.iter().filter(|name| seen.member(name).is_some());
    findings.extend(standbys.map(|name| {
        let words = format!(
            "{node} keeps no WAL for {name}: if {name} is away for some minutes, it must be copied again; set \
             wal_keep_size on all nodes, or use replication slots (with ocf:pgcm:pgsql replication_slots=true, with \
             Patroni use_slots: true)"
        );
        Finding::warn("kept-wal", words)
    }));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::pacemaker::tests::recorded;

    #[test]
    fn what_is_advised_works_with_every_resource_agent() {
        let (_, seen) = recorded("healthy").remove(0);
        let without_wal = vec![seen.members[0].name.clone()];
        let found = Omissions { has_no_log: true, without_wal, ..Omissions::default() };
        let found = findings("pg01", &seen, &found);
        let [log, wal] = &found[..] else { panic!("{found:?}") };
        let remedy = "; set logging_collector = on, which takes effect at its next restart";
        assert!(log.message.ends_with(remedy), "{log:?}");
        assert!(wal.message.contains("; set wal_keep_size on all nodes, or use"), "{wal:?}");
    }
}
