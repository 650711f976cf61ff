//! Settings of Postgres that nobody misses until something else fails. No IO.

use pgcm_postgres::{
    observer::{client_settings::NOTICED, omissions::Omissions, start_test::StartTest},
    pid_file::ELSEWHERE,
};
use pgcm_system::error::chain;

use crate::{
    manager::profile::{Advice, Profile},
    model::{Check, Finding, Observation},
    rpc::agent::Agent,
};

pub(crate) fn findings(
    node: &str,
    seen: &Observation,
    found: &Omissions,
    manager: &dyn Profile,
) -> Vec<Finding> {
    let Omissions { pending_restart, has_no_log, without_wal, sender_timeout } = found;
    let mut findings = Vec::new();
    if !pending_restart.is_empty() {
        let words = format!(
            "{} changed on {node}, and Postgres uses that only after a restart",
            pending_restart.join(", ")
        );
        let remedy = "check the new values, and run: pgcm restart --pending";
        findings.push(Check::PendingRestart.warn(words, remedy));
    }
    if *has_no_log {
        let words =
            format!("the log of Postgres on {node} is lost, because its output goes to /dev/null");
        let remedy = "set logging_collector = on, which takes effect at its next restart";
        findings.push(Check::ServerLog.warn(words, remedy));
    }
    if let Some(timeout) = sender_timeout {
        let words = format!(
            "wal_sender_timeout is {timeout} on {node} (0: no limit). If the synchronous standby hangs, commits \
             wait that long"
        );
        let remedy = manager.advice(Advice::SenderTimeout);
        findings.push(Check::WalSenderTimeout.warn(words, remedy));
    }
    let standbys = without_wal.iter().filter(|name| seen.member(name).is_some());
    findings.extend(standbys.map(|name| {
        let words = format!("{node} keeps no WAL for {name}: if {name} is away for some minutes, it must be copied again");
        let slots = manager.advice(Advice::UseSlots);
let remedy = format!("set wal_keep_size on all nodes, or use replication slots ({slots})");
        Check::KeptWal.warn(words, remedy)
    }));
    findings
}

/// A finding unless Postgres on `node` would start again. A planned failover restarts it if it `is_primary`.
pub(crate) fn start(node: &str, test: &StartTest, is_primary: bool) -> Option<Finding> {
    match test {
        StartTest::Passed => None,
        StartTest::Failed(why) => {
            let words = format!("Postgres on {node} would not start again: {why}");
            let remedy = "correct its configuration, or restore what is missing; then run there: SELECT pg_reload_conf()";
            Some(Check::Start.refuse_if(is_primary, words, remedy))
        }
        StartTest::Elsewhere => Some(without_processes()),
        StartTest::Incomplete(why) => Some(Finding::unchecked(format!(
            "whether Postgres on {node} would start again: {}",
            chain(why)
        ))),
    }
}

/// All that a sidecar cannot check. It names no node, so that `pgcm doctor` says it once.
pub(super) fn without_processes() -> Finding {
    Finding::unchecked(format!(
        "whether Postgres can load its libraries and its certificate, and whether a standby can log in again: {ELSEWHERE}"
    ))
}

/// Checks that clients get the same settings from the configuration files of the target.
pub(super) fn for_clients(old: &Agent, new: &Agent) -> Option<Finding> {
    let (primary, target) = (&old.host, &new.host);
    let differences = NOTICED.iter().filter_map(|(name, harm)| {
        let (old, new) = (setting(old, name)?, setting(new, name)?);
        let words = format!("{name} is {new:?} there and {old:?} on {primary}, so {harm}");
        (!old.eq_ignore_ascii_case(new)).then_some(words)
    });
    let differences: Vec<_> = differences.collect();
    let words = format!(
        "after the failover clients get other settings from the configuration of {target}: {}",
        differences.join("; ")
    );
    let remedy = format!(
        "make them equal, and run on {target}: SELECT pg_reload_conf() (archive_mode needs a restart)"
    );
    (!differences.is_empty()).then(|| Check::ClientSettings.warn(words, remedy))
}

/// What an agent reports about the setting `name` of its Postgres.
fn setting<'a>(agent: &'a Agent, name: &str) -> Option<&'a str> {
    let mut all = agent.inventory.client_settings.iter().filter_map(|one| one.split_once(" = "));
    all.find(|(own, _)| *own == name).map(|(_, value)| value)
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
        let found = findings("pg01", &seen, &found, &crate::manager::pacemaker::profile::Pacemaker);
        let [log, wal] = &found[..] else { panic!("{found:?}") };
        assert_eq!([&log.check, &wal.check], [&Check::ServerLog, &Check::KeptWal]);
        assert!(log.remedy.contains("logging_collector"), "{log:?}");
        assert!(wal.remedy.contains("wal_keep_size"), "{wal:?}");
    }
}
