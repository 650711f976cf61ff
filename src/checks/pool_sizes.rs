//! Adds up the pools of all PgBouncers, because all of them can lead to one primary. No IO.

use crate::{
    checks::survey::Survey,
    model::{AgentKind, Check, Finding},
};

pub(super) fn finding(survey: Survey<'_>) -> Option<Finding> {
    let proxies = survey.agents.iter().filter(|it| it.kind == AgentKind::Proxy);
    let pools =
        Vec::from_iter(proxies.map(|it| it.inventory.connection_limit).filter(|it| *it > 0));
    compare(&pools, survey.primary()?.inventory.connection_limit)
}

/// `pools` has the connections that each machine may open, and `accepted` those that the primary accepts.
pub(crate) fn compare(pools: &[u64], accepted: u64) -> Option<Finding> {
    let (machines, all) = (pools.len() as u64, pools.iter().sum::<u64>());
    (accepted > 0 && machines > 1 && all > accepted).then(|| {
        let words = format!(
            "the pools of the PgBouncers on {machines} machines may open {all} connections to the primary, whose \
             max_connections leaves {accepted}; in a peak it refuses logins"
        );
        let remedy = format!(
            "raise max_connections, or limit the pools of each machine to {} connections with default_pool_size or \
             max_db_connections",
            accepted / machines
        );
        Check::PoolSizes.warn(words, remedy)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_that_fit_one_by_one_are_added_up() {
        let found = compare(&[80, 80, 80], 197).expect("240 do not fit");
        assert!(found.message.contains("240") && found.remedy.contains("65"), "{found}");
        assert_eq!(compare(&[80, 80, 37], 197), None);
        assert_eq!(compare(&[80, 80, 80], 0), None, "an older supervise does not say it");
    }
}
