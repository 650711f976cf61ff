//! Decides what the state of Postgres and its machine means for a planned failover. No IO. Each finding says what to
//! do.

use std::{net::SocketAddr, time::Duration};

use pgcm_postgres::{
    facts::LocalFacts,
    observer::{Burdens, Delays, OpenTransaction, Walsender},
    standby,
    terminated::Terminated,
};

use crate::{
    checks::MoveParameters,
    manager::{
        Observation,
        candidate::{self, NoSuccessor},
    },
    model::finding::Finding,
};

/// If more WAL segments wait for the archive, a shutdown takes too long.
const ARCHIVE_BACKLOG_SEGMENTS: i64 = 20;
/// If a standby has more to replay, the failover takes notably longer before clients are held.
const REPLAY_BACKLOG_BYTES: u64 = 64 << 20;
/// Sessions with a younger transaction are not reported if the replay waits for them.
const BLOCKS: Duration = Duration::from_secs(1);
/// How often a promotion calls `restore_command`, measured with Postgres 13 and 17.
const RESTORE_CALLS: u32 = 5;
/// If all these calls take longer, no failover begins.
const SLOW_ARCHIVE: Duration = Duration::from_secs(1);
/// If they take longer than this, the operator is warned.
const NOTABLE_ARCHIVE: Duration = Duration::from_millis(100);
/// An archive that needs longer for one segment may hang.
const ARCHIVE_WAIT: Duration = Duration::from_secs(10);
/// If a WAL receiver is further behind, it needs older segments than the current one.
const WALSENDER_BACKLOG_BYTES: u64 = 16 << 20;

/// Whether the cluster manager and `published` name the same primary. If not, the agent that moves the primary would
/// refuse, and clients would already be paused.
pub(crate) fn agreement(seen: &Observation, published: &str) -> Option<Finding> {
    let [promoted] = &seen.promoted[..] else { return None };
    let words = format!(
        "{promoted} is promoted, but {published} is published; wait until they agree, or read the log of `pgcm \
         supervise` on {promoted}"
    );
    (promoted != published).then(|| Finding::refuse("primary-disagreement", words))
}

pub(crate) fn target(
    seen: &Observation,
    node: &str,
    facts: &LocalFacts,
    terms: &MoveParameters,
) -> Vec<Finding> {
    match candidate::choose(seen, node, &facts.standbys, terms.target.as_deref()) {
        Err(NoSuccessor::NotSynchronous { node, .. })
            if seen.member(&node).is_some_and(|member| member.is_potential) =>
        {
            let words = format!(
                "{node} is not synchronous yet; the failover makes it synchronous before clients are held, within half of \
                 prepare-timeout"
            );
            vec![Finding::warn("target", words)]
        }
        Err(why) => vec![Finding::refuse("target", why.to_string())],
        Ok(standby) if standby.replay_lag_bytes > REPLAY_BACKLOG_BYTES => vec![Finding::warn(
            "lag",
            format!(
                "{} has {} MB to replay before it can be promoted; the failover waits for that before clients are \
                 held, at most prepare-timeout",
                standby.name,
                standby.replay_lag_bytes >> 20
            ),
        )],
        Ok(_) => Vec::new(),
    }
}

pub(crate) fn open_transactions(
    node: &str,
    open: &[OpenTransaction],
    pause_timeout: Duration,
) -> Vec<Finding> {
    let one = |t: &OpenTransaction| {
        format!(
            "PID {} ({} on {}, {:?}, {} for {:.1}s)",
            t.pid,
            t.user,
            t.database,
            t.application,
            t.state,
            t.age.as_secs_f64()
        )
    };
    if open.is_empty() {
        return Vec::new();
    }
    let list: Vec<_> = open.iter().map(one).collect();
    let message = format!(
        "the pause fails if these do not end within {pause_timeout:?}: {}; look them up by PID in \
         pg_stat_activity on {node} and end them there (SELECT pg_terminate_backend(PID)), or \
         use --attempts or --terminate-blockers-after",
        list.join("; ")
    );
    // A younger transaction only warns: it may end in time, and if it does not, the failed pause is undone.
    let finding = if open.iter().any(|open| open.age >= pause_timeout) {
        Finding::refuse("open-transactions", message)
    } else {
        Finding::warn("open-transactions", message)
    };
    vec![finding]
}

pub(crate) fn burdens_of(burdens: &Burdens) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !burdens.prepared_transactions.is_empty() {
        findings.push(Finding::warn(
            "prepared-transactions",
            format!(
                "these keep their locks across the move: {}; commit them or roll them back",
                burdens.prepared_transactions.join(", ")
            ),
        ));
    }
    let pending = burdens.unarchived_segments.unwrap_or(0);
    if let Some(segment) = &burdens.archive_failing {
        findings.push(Finding::refuse(
            "archive",
            format!(
                "archive_command fails on {segment}; {pending} segments wait, and a shutdown waits \
                 for them; repair archiving first (SELECT * FROM pg_stat_archiver)"
            ),
        ));
    } else if pending > ARCHIVE_BACKLOG_SEGMENTS {
        findings.push(Finding::refuse(
            "archive",
            format!(
                "{pending} WAL segments wait for the archive, and a shutdown waits for them; \
                 wait until they are fewer than {ARCHIVE_BACKLOG_SEGMENTS}"
            ),
        ));
    } else if pending > 1 || burdens.archive_waits >= ARCHIVE_WAIT {
        let words = format!(
            "{pending} WAL segments wait for the archive, and a shutdown waits for them; check that \
             archive_command keeps up (SELECT * FROM pg_stat_archiver): the oldest has waited for {} s",
            burdens.archive_waits.as_secs()
        );
        findings.push(Finding::warn("archive", words));
    }
    findings
}

/// A delay on the target prevents the failover. On other nodes it is only a warning.
pub(crate) fn delays_of(node: &str, delays: &Delays, is_target: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut push = |message: String| {
        findings.push(if is_target {
            Finding::refuse("delay", message)
        } else {
            Finding::warn("delay", message)
        });
    };
    if delays.replay_paused {
        push(format!(
            "replay is paused on {node}; run there: SELECT pg_wal_replay_resume(). First look at the log of Postgres: if \
             it names a setting that is lower than on the primary, raise that and restart Postgres instead"
        ));
    }
    if !delays.apply_delay.is_zero() {
        let delay = delays.apply_delay;
        push(format!("{node} applies WAL {delay:?} late (recovery_min_apply_delay); set it to 0"));
    }
    findings
}

/// Receivers of WAL that are not nodes of the cluster. The move disconnects them, so one that is far behind
/// would miss changes.
pub(crate) fn walsenders(seen: &Observation, all: &[Walsender]) -> Vec<Finding> {
    let others = all.iter().filter(|one| one.is_logical || seen.member(&one.application).is_none());
    let judge = |one: &Walsender| {
        let Walsender { application, pid, behind_bytes, .. } = one;
        if one.is_backup {
            let words = format!(
                "a base backup runs ({application:?}, PID {pid}) and fails when the primary stops; \
                 wait for it if you need it"
            );
            return Finding::warn("walsenders", words);
        }
        let words = format!(
            "the move disconnects {application:?} (PID {pid}), which must connect to the new primary"
        );
        let check = if one.is_logical { "logical-replication" } else { "walsenders" };
        if *behind_bytes <= WALSENDER_BACKLOG_BYTES {
            return Finding::warn(check, words);
        }
        let words = format!(
            "{words}. It is {} MB behind; wait until it has caught up, unless its slot is on the target too",
            behind_bytes >> 20
        );
        Finding::refuse(check, words)
    };
    others.map(judge).collect()
}

/// Tables that are empty on the new primary, as after a crash.
pub(crate) fn unlogged_tables(names: &[String]) -> Option<Finding> {
    let shown = names.iter().take(5).cloned().collect::<Vec<_>>().join(", ");
    let others = if names.len() > 5 { " and others" } else { "" };
    let words = format!(
        "every failover empties unlogged tables: {shown}{others}; if you need their rows, first run ALTER TABLE … SET \
         LOGGED, which locks the table while it is copied"
    );
    (!names.is_empty()).then(|| Finding::warn("unlogged-tables", words))
}

/// Sessions that the replay on the target waits for. Sessions that have just begun will probably end by themselves.
pub(crate) fn blocked_replay(node: &str, blockers: &[Terminated]) -> Option<Finding> {
    let old = blockers.iter().filter(|blocker| u128::from(blocker.age_ms) >= BLOCKS.as_millis());
    let list: Vec<_> = old.map(ToString::to_string).collect();
    let words = format!(
        "{node} cannot replay WAL because it waits for {}; the failover ends this before clients are held. Wait if \
         the result is needed. pg_stat_activity on {node} shows what it does",
        list.join("; ")
    );
    (!list.is_empty()).then(|| Finding::warn("blocked-replay", words))
}

/// A recovery target prevents every promotion: Postgres stops if the recovery ends before it.
pub(crate) fn recovery_target(node: &str, targets: &[String], is_target: bool) -> Option<Finding> {
    let words = format!(
        "{} is set on {node}, so Postgres there replays only up to that point, and stops with an error if it is \
         promoted earlier; remove the setting and restart Postgres there",
        targets.join(", ")
    );
    let finding = if is_target {
        Finding::refuse("recovery-target", words)
    } else {
        Finding::warn("recovery-target", words)
    };
    (!targets.is_empty()).then_some(finding)
}

/// A server whose own configuration files make transactions read-only.
pub(crate) fn refuses_writes(node: &str, is_primary: bool) -> String {
    let harm = if is_primary {
        "clients cannot write there"
    } else {
        "clients could not write there after a failover"
    };
    format!(
        "default_transaction_read_only is on in the configuration of {node}, so {harm}; run there: ALTER SYSTEM SET \
         default_transaction_read_only = off, and SELECT pg_reload_conf()"
    )
}

/// A standby that would refuse writes as the primary.
pub(crate) fn read_only(node: &str, is_target: bool) -> Finding {
    let words = refuses_writes(node, false);
    if is_target { Finding::refuse("read-only", words) } else { Finding::warn("read-only", words) }
}

/// Files that databases use, and that the target lacks.
pub(crate) fn missing_files(node: &str, missing: &[String]) -> Option<Finding> {
    let words = format!(
        "databases use extensions whose files are missing or too old on {node}, so queries would fail there: {}; \
         install the same packages as on the primary; if they are missing there too, nothing gets worse: continue with \
         --override extensions",
        missing.join(", ")
    );
    (!missing.is_empty()).then(|| Finding::refuse("extensions", words))
}

/// An archive that answers after `takes`. Clients wait for all of its answers.
pub(crate) fn slow_archive(node: &str, takes: Duration) -> Option<Finding> {
    let all = takes * RESTORE_CALLS;
    let words = format!(
        "restore_command on {node} takes {takes:.1?}, and a promotion calls it up to {RESTORE_CALLS} times while clients \
         wait; remove it there while {node} streams (before Postgres 14 this needs a restart), or make it faster"
    );
    if all >= SLOW_ARCHIVE {
        Some(Finding::refuse("recovery-commands", words))
    } else {
        (all >= NOTABLE_ARCHIVE).then(|| Finding::warn("recovery-commands", words))
    }
}

pub(crate) fn end_command(node: &str, command: &str) -> Option<Finding> {
    let words = format!(
        "recovery_end_command is set on {node}: clients wait until it has ended; check that it is fast"
    );
    (!command.is_empty()).then(|| Finding::warn("recovery-commands", words))
}

/// Nodes of the cluster under whose name several servers stream. Postgres takes a confirmation from any of them, so a
/// commit may be on none of the cluster's standbys.
pub(crate) fn duplicate_standbys(seen: &Observation, facts: &LocalFacts) -> Option<String> {
    let duplicates = standby::duplicates(&facts.standbys);
    let (name, servers) = duplicates.iter().find(|(name, _)| seen.member(name).is_some())?;
    let address = |standby: &&standby::Standby| {
        standby.address.map_or("the primary itself".to_owned(), |address| address.to_string())
    };
    let addresses: Vec<_> = servers.iter().map(address).collect();
    Some(format!(
        "several servers stream under the name {name}, from {}, so none of them counts as a standby; stop the one that is \
         not {name}, or change its application_name",
        addresses.join(" and ")
    ))
}

/// A server that does not listen at `address`, where clients and standbys connect to the primary.
pub(crate) fn unreachable(node: &str, address: SocketAddr) -> String {
    format!(
        "Postgres on {node} does not listen at {address}, so nobody can reach it there; set listen_addresses = '*' in \
         its configuration and restart it"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{manager::pacemaker::tests::recorded, model::finding::Severity};

    #[test]
    fn a_transaction_older_than_the_pause_may_last_refuses_and_a_younger_one_warns() {
        let open = OpenTransaction {
            pid: 4711,
            user: "app".to_owned(),
            database: "app".to_owned(),
            application: "shop".to_owned(),
            state: "idle in transaction".to_owned(),
            age: Duration::from_secs(90),
        };
        let found = open_transactions("pg01", std::slice::from_ref(&open), Duration::from_secs(91));
        assert_eq!(found[0].severity, Severity::Warn);
        let found = open_transactions("pg01", &[open], Duration::from_secs(90));
        assert_eq!(found[0].severity, Severity::Refuse);
        assert!(found[0].message.contains("PID 4711"), "{}", found[0].message);
    }

    #[test]
    fn a_restore_command_is_judged_by_how_long_all_its_calls_take() {
        let severity = |ms| slow_archive("pg02", Duration::from_millis(ms)).map(|it| it.severity);
        let expected = [None, Some(Severity::Warn), Some(Severity::Warn), Some(Severity::Refuse)];
        assert_eq!([19, 20, 199, 200].map(severity), expected);
    }

    #[test]
    fn an_archive_that_fails_refuses_and_one_that_is_busy_warns() {
        let failing = Burdens {
            unarchived_segments: Some(3),
            archive_failing: Some("000000010000000000000007".to_owned()),
            ..Burdens::default()
        };
        assert_eq!(burdens_of(&failing)[0].severity, Severity::Refuse);
        let busy = Burdens { unarchived_segments: Some(3), ..Burdens::default() };
        assert_eq!(burdens_of(&busy)[0].severity, Severity::Warn);
        let behind = Burdens { unarchived_segments: Some(21), ..Burdens::default() };
        assert_eq!(burdens_of(&behind)[0].severity, Severity::Refuse);
        let one = Burdens { unarchived_segments: Some(1), ..Burdens::default() };
        assert_eq!(burdens_of(&one), []);
        let hangs = Burdens { archive_waits: Duration::from_secs(60), ..one };
        assert_eq!(burdens_of(&hangs)[0].severity, Severity::Warn);
        assert_eq!(burdens_of(&Burdens::default()), []);
    }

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
            let found = found.first().map(|finding| (finding.check.as_str(), finding.severity));
            assert_eq!(found, expected, "{one:?}");
        }
    }
}
