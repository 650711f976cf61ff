//! Checks whether a standby could be promoted at once, and whether clients could reach it and write there then.

use pgcm_postgres::{
    facts::LocalFacts,
    observer::{Postgres, PostgresError},
};
use pgcm_system::error::chain;

use crate::{
    checks::judge,
    model::{
        finding::{Finding, UNCHECKED},
        health::{Component, Verdict},
    },
};

/// `is_target`: the primary is about to move to `node`. Only then anything that costs time is looked at.
pub(crate) async fn findings(
    node: &str,
    postgres: &Postgres,
    is_target: bool,
) -> Result<Vec<Finding>, PostgresError> {
    let mut findings: Vec<_> = reachable(node, postgres, is_target).into_iter().collect();
    let settings = postgres.recovery_settings().await?;
    findings.extend(judge::recovery_target(node, &settings.targets, is_target));
    findings.extend(settings.read_only.then(|| judge::read_only(node, is_target)));
    if !is_target {
        return Ok(findings);
    }
    findings.extend(judge::end_command(node, &settings.end_command));
    let (blockers, missing, archive) = tokio::join!(
        postgres.replay_blockers(),
        postgres.missing_files(),
        settings.archive_answers_after()
    );
    findings.extend(judge::blocked_replay(node, &blockers?));
    let missing = missing?;
    findings.extend(judge::missing_files(node, &missing.found));
    findings.extend(Finding::unasked(node, "the files of extensions", missing.unasked));
    match archive {
        Ok(takes) => findings.extend(takes.and_then(|takes| judge::slow_archive(node, takes))),
        Err(error) => {
            let words = format!("how fast restore_command is on {node}: {}", chain(&error));
            findings.push(Finding::warn(UNCHECKED, words));
        }
    }
    Ok(findings)
}

fn reachable(node: &str, postgres: &Postgres, is_target: bool) -> Option<Finding> {
    let words = judge::unreachable(node, postgres.unreachable()?);
    Some(if is_target {
        Finding::refuse("unreachable", words)
    } else {
        Finding::warn("unreachable", words)
    })
}

/// The verdict on a server that answers here, but that nobody can reach from elsewhere. `None` for all others.
pub(crate) fn health(
    node: &str,
    postgres: &Postgres,
    facts: Option<&LocalFacts>,
) -> Option<Component> {
    let verdict = if facts?.in_recovery { Verdict::Degraded } else { Verdict::Failed };
    let words = judge::unreachable(node, postgres.unreachable()?);
    Some(Component::new("postgres", verdict, words))
}

/// The verdict on a server that refuses the writes of its clients, because of its configuration. pgcm's own sessions can
/// write there.
pub(crate) fn read_only(node: &str, is_primary: bool) -> Component {
    let verdict = if is_primary { Verdict::Failed } else { Verdict::Degraded };
    Component::new("postgres", verdict, judge::refuses_writes(node, is_primary))
}
