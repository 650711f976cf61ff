//! Transactions on the primary that a pause would wait for, or that outlive the move. No IO.

use std::time::Duration;

use pgcm_postgres::observer::OpenTransaction;

use crate::model::{Check, Finding};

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
        "the pause fails if these do not end within {pause_timeout:?}: {}",
        list.join("; ")
    );
    let remedy = format!(
        "look them up by PID in pg_stat_activity on {node} and end them there (SELECT pg_terminate_backend(PID)), \
         or use --attempts or --terminate-blockers-after"
    );
    // A younger transaction only warns: it may end in time, and if it does not, the failed pause is undone.
    let is_old = open.iter().any(|open| open.age >= pause_timeout);
    vec![Check::OpenTransactions.refuse_if(is_old, message, remedy)]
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
        assert!(found[0].to_string().contains("PID 4711"), "{}", found[0].message);
    }
}
