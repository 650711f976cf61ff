//! Transactions on the primary that a pause would wait for, or that outlive the move. No IO.

use std::time::Duration;

use pgcm_postgres::observer::Session;

use crate::model::{Check, Finding, finding::joined};

/// Younger transactions are normal and are not reported.
const USUAL: Duration = Duration::from_secs(1);
/// How many sessions a message names.
const NAMED: usize = 10;

pub(crate) fn open_transactions<'a>(
    node: &str,
    sessions: impl IntoIterator<Item = &'a Session>,
    pause_timeout: Duration,
) -> Option<Finding> {
    let is_long = |it: &&Session| it.transaction() > Some(USUAL.min(pause_timeout));
    let open: Vec<_> = sessions.into_iter().filter(is_long).collect();
    let list = listed(open.iter().copied())?;
    let message = format!("the pause fails if these do not end within {pause_timeout:?}: {list}");
    let remedy = format!(
        "look them up by PID in pg_stat_activity on {node} and end them there (SELECT pg_terminate_backend(PID)), \
         or use --attempts or --terminate-blockers-after"
    );
    // A younger transaction only warns: it may end in time, and if it does not, the failed pause is undone.
    let is_old = open.iter().any(|open| open.transaction() >= Some(pause_timeout));
    Some(Check::OpenTransactions.refuse_if(is_old, message, remedy))
}

/// `None` if there are no `sessions`.
pub(crate) fn listed<'a>(mut sessions: impl Iterator<Item = &'a Session>) -> Option<String> {
    let named = joined(sessions.by_ref().take(NAMED))?;
    Some(match sessions.count() {
        0 => named,
        more => format!("{named}; {more} more"),
    })
}

pub(crate) fn prepared(names: &[String]) -> Option<Finding> {
    let words = format!(
        "these two-phase transactions keep their locks across the move: {}",
        names.join(", ")
    );
    (!names.is_empty())
        .then(|| Check::PreparedTransactions.warn(words, "commit them or roll them back"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Severity;

    #[test]
    fn a_transaction_older_than_the_pause_may_last_refuses_and_a_younger_one_warns() {
        let open = Session { pid: 4711, transaction_ms: Some(90_000), ..Session::default() };
        let found = [90, 91].map(|limit| {
            open_transactions("pg01", [&open], Duration::from_secs(limit)).expect("found")
        });
        assert_eq!([found[0].severity, found[1].severity], [Severity::Refuse, Severity::Warn]);
        assert!(found[0].to_string().contains("PID 4711"), "{}", found[0].message);
    }
}
