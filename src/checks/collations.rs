//! Whether the standbys sort text like the primary. Otherwise their indexes on text may be corrupt. No IO.

use std::sync::Arc;

use crate::{
    checks::survey::Survey,
    model::{Check, Finding},
    rpc::agent::{Agent, supervises},
};

pub(super) fn findings(survey: Survey<'_>) -> Vec<Finding> {
    let Some(primary) = survey.primary() else { return Vec::new() };
    let differs = |agent: &&Arc<Agent>| {
        sort_differently(&primary.inventory.collations, &agent.inventory.collations)
    };
    let finding = |agent: &Arc<Agent>| {
        let (host, collations) = (&agent.host, &agent.inventory.collations);
        let words = format!(
            "{host} sorts text by {}, and {} by {}, so indexes on text could return wrong results on {host}",
            collations.join(" and "),
            primary.host,
            primary.inventory.collations.join(" and ")
        );
        let remedy = "install the same release of the operating system on both, or run REINDEX after the failover";
        Check::Collations.refuse_if(survey.target == Some(host), words, remedy).on(host)
    };
    supervises(survey.agents).filter(differs).map(finding).collect()
}

/// Whether two nodes, which have the same databases, sort them by different versions. If one lists fewer versions, it
/// had no time to look into all databases, or its agent is older.
fn sort_differently(ours: &[String], theirs: &[String]) -> bool {
    let lacks = |these: &[String], others: &[String]| others.iter().any(|it| !these.contains(it));
    lacks(ours, theirs) && lacks(theirs, ours)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lists_fewer_versions_does_not_sort_differently() {
        let versions = |list: &str| -> Vec<String> {
            list.split_terminator(", ").map(str::to_owned).collect()
        };
        for (ours, theirs, expected) in [
            ("ICU 153.14, libc 2.36", "ICU 153.14, libc 2.36", false),
            ("ICU 153.14, libc 2.36", "libc 2.36", false),
            ("ICU 153.14", "", false),
            ("ICU 153.14, libc 2.36", "ICU 153.14, libc 2.41", true),
            ("ICU 153.14, libc 2.36", "libc 2.41", true),
        ] {
            let (ours, theirs) = (versions(ours), versions(theirs));
            assert_eq!(sort_differently(&ours, &theirs), expected, "{ours:?} {theirs:?}");
            assert_eq!(sort_differently(&theirs, &ours), expected, "{ours:?} {theirs:?}");
        }
    }
}
