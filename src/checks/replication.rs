//! Decides whether commits wait for the synchronous standby, and whether the old primary could follow the new one. No
//! IO. Each sentence says what to do.

use pgcm_postgres::{
    local::SqlError,
    observer::{commits::Commits, synchronous_commit::UnawaitedCommits},
};
use pgcm_system::error::chain;

use crate::model::{
    finding::Finding,
    health::{Component, Verdict},
};

/// Parts of what Postgres says if it accepts nobody at the moment. Its own node reports that.
const ACCEPTS_NOBODY: [&str; 4] =
    ["the database system is ", "max_wal_senders", "too many clients", "connection slots"];

/// Commits that a crash could lose. A planned failover loses none, and somebody may have chosen this, so these are only
/// warnings.
pub(crate) fn unawaited(node: &str, found: &UnawaitedCommits) -> Vec<Finding> {
    let setting = found.setting.as_ref().map(|setting| {
        format!(
            "synchronous_commit is {setting} on {node}, so commits wait for no standby: if {node} crashes, \
             acknowledged ones may be lost; unless you want this, remove the setting on all nodes, and run: SELECT \
             pg_reload_conf()"
        )
    });
    let overrides = (!found.overrides.is_empty()).then(|| {
        format!(
            "synchronous_commit is off or local for {}, so their commits wait for no standby: if {node} crashes, \
             acknowledged ones may be lost; unless you want this, run: ALTER ROLE … RESET synchronous_commit (or \
             ALTER DATABASE)",
            found.overrides.join(", ")
        )
    });
    let words = setting.into_iter().chain(overrides);
    words.map(|words| Finding::warn("synchronous-commit", words)).collect()
}

/// The verdict on a primary that lacks the standbys that its commits wait for. That is normal for a moment.
pub(crate) fn stalled(commits: &Commits) -> Option<Component> {
    let Commits { needed, synchronous, stalled, .. } = commits;
    let verdict = if *stalled > 0 { Verdict::Failed } else { Verdict::Degraded };
    let words = format!(
        "no commit ends: synchronous_standby_names asks for {needed} of the standbys, and {synchronous} of those \
         stream; start a standby"
    );
    (!commits.complete()).then(|| Component::new("postgres", verdict, words))
}

/// The target does not accept the old primary, which must follow it. If it `asks` whether the target has all
/// WAL, there is no move without the answer.
pub(crate) fn refused_login(node: &str, target: &str, asks: bool, error: &SqlError) -> Finding {
    let harm =
        if asks { "the move would be reversed" } else { "it could not follow after the move" };
    let words = cannot_log_in(node, target, harm, error);
    match error {
        SqlError::Unreachable { .. } => Finding::refuse("replication-login", words),
        // This machine may only be busy.
        _ => Finding::warn("replication-login", words),
    }
}

/// Another node does not accept this one, but may accept others.
pub(crate) fn refused_standby(node: &str, other: &str, error: &SqlError) -> Option<Finding> {
    let SqlError::Unreachable { reason, .. } = error else { return None };
    let harm = format!("it could not follow {other} as the primary");
    let words = cannot_log_in(node, other, &harm, error);
    let accepts_nobody = ACCEPTS_NOBODY.iter().any(|part| reason.contains(part));
    (!accepts_nobody).then(|| Finding::warn("replication-login", words))
}

fn cannot_log_in(node: &str, other: &str, harm: &str, error: &SqlError) -> String {
    format!(
        "{node} cannot log in to {other} for replication, so {harm}: {}; correct pg_hba.conf on {other}, or the password \
         file on {node}",
        chain(error)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::finding::Severity;

    #[test]
    fn a_server_that_accepts_nobody_does_not_refuse_this_node() {
        for (reason, is_refused) in [
            ("no pg_hba.conf entry for replication connection from host \"10.0.0.1\"", true),
            ("password authentication failed for user \"replication\"", true),
            ("the database system is starting up", false),
            ("number of requested standby connections exceeds max_wal_senders", false),
        ] {
            let (address, reason) = ("10.0.0.2".to_owned(), format!("FATAL:  {reason}"));
            let error = SqlError::Unreachable { address, kind: "replication", reason };
            let found = refused_standby("pg01", "pg02", &error);
            assert_eq!(found.is_some(), is_refused, "{error}");
        }
    }

    #[test]
    fn commits_that_wait_for_no_standby_are_a_choice_that_is_named() {
        assert_eq!(unawaited("pg01", &UnawaitedCommits::default()), []);
        let found = UnawaitedCommits {
            setting: Some("off".to_owned()),
            overrides: vec!["database shop".to_owned(), "role batch".to_owned()],
        };
        let found = unawaited("pg01", &found);
        assert!(found.iter().all(|finding| finding.severity == Severity::Warn), "{found:?}");
        let words = ["synchronous_commit is off on pg01", "for database shop, role batch, so"];
        assert_eq!(found.len(), words.len());
        for (finding, words) in found.iter().zip(words) {
            assert!(finding.message.contains(words), "{finding:?}");
        }
    }
}
