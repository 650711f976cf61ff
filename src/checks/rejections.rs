//! Finds the nodes that would not accept this one as their standby.

use std::{net::IpAddr, sync::Arc};

use pgcm_postgres::{local::SqlError, observer::Postgres};
use tokio::task::JoinSet;

use crate::{checks::replication, manager::Observation, model::finding::Finding};

/// Why the node `name` does not accept this one. pgcm knows the password only if `is_ours`: its own resource agent runs
/// Postgres.
pub(crate) async fn refusal(
    postgres: &Postgres,
    is_ours: bool,
    (name, address): (&str, IpAddr),
) -> Option<SqlError> {
    if is_ours {
        postgres.refused_by(address).await
    } else {
        postgres.unlisted_by(name, address).await
    }
}

/// Asks all nodes on which Postgres runs at the same time, except `node` itself and the one that another check asks.
pub(crate) async fn findings(
    node: &str,
    postgres: &Arc<Postgres>,
    seen: &Observation,
    asked_already: Option<&str>,
) -> Vec<Finding> {
    let others = seen.members.iter().filter(|member| {
        member.online
            && member.runs_postgres
            && member.name != node
            && asked_already != Some(member.name.as_str())
    });
    let servers = others.filter_map(|member| Some((member.name.clone(), member.address?)));
    let mut asked = JoinSet::new();
    for (name, address) in servers {
        let postgres = Arc::clone(postgres);
        asked.spawn(async move { (name, postgres.refused_by(address).await) });
    }
    let mut answers = asked.join_all().await;
    answers.sort_by(|(one, _), (other, _)| one.cmp(other));
    let refused = answers.iter().filter_map(|(name, error)| Some((name, error.as_ref()?)));
    refused.filter_map(|(name, error)| replication::refused_standby(node, name, error)).collect()
}
