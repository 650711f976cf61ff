//! What all nodes together need for an upgrade, from the survey of each. No IO.

use std::collections::BTreeMap;

use crate::model::{
    Check, Finding,
    rollout::{Limit, Survey},
};

/// The least WAL that the slots may keep, in megabytes.
const LEAST_WAL: u64 = 1024;

/// The lowest port that is free on all nodes.
pub(super) fn common_port(surveys: &[(String, Survey)]) -> Option<u16> {
    let is_free = |port: &u16| {
        surveys.iter().all(|(_, it)| it.free_ports.contains(port) && !it.api_ports.contains(port))
    };
    surveys.first()?.1.free_ports.iter().copied().find(is_free)
}

/// The new value of each limit that is too low for so many `databases` on any node. Each may become the primary.
pub(super) fn raised(surveys: &[(String, Survey)], databases: u32) -> BTreeMap<Limit, u32> {
    let all = || surveys.iter().flat_map(|(_, it)| &it.limits);
    let mut raised = BTreeMap::new();
    for (limit, value, _) in all() {
        let same = || all().filter(|(it, ..)| it == limit);
        // One more slot is the spare one.
        let own = databases + u32::from(*limit == Limit::MaxReplicationSlots);
        let needed = same().map(|(.., others)| others + own).max().unwrap_or(0);
        if *value < needed {
            // Whoever uses the rest now and then must still find it.
            raised.insert(
                *limit,
                same().map(|(_, value, _)| value + own).max().unwrap_or(0).max(needed),
            );
        }
    }
    if surveys.iter().any(|(_, it)| !it.limits_slots) {
        let half = surveys.iter().map(|(_, it)| it.spare_bytes >> 21).min().unwrap_or(0);
        raised.insert(Limit::MaxSlotWalKeepSize, half.max(LEAST_WAL).min(i32::MAX as u64) as u32);
    }
    raised
}

/// What the operator must know before the upgrade begins.
pub(super) fn findings(surveys: &[(String, Survey)]) -> Vec<Finding> {
    by_nodes(surveys, |it| &it.warnings)
        .into_iter()
        .map(|it| Check::UpgradeMachine.warn(it, ""))
        .collect()
}

/// Each line that `part` has for any node, after the names of all nodes that have it.
pub(super) fn by_nodes(
    surveys: &[(String, Survey)],
    part: fn(&Survey) -> &Vec<String>,
) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for line in surveys.iter().flat_map(|(_, it)| part(it)) {
        let nodes = Vec::from_iter(
            surveys.iter().filter(|(_, it)| part(it).contains(line)).map(|(name, _)| &**name),
        );
        let line = if nodes.len() == surveys.len() {
            line.clone()
        } else {
            format!("{}: {line}", nodes.join(", "))
        };
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(surveys: [Survey; 2]) -> Vec<(String, Survey)> {
        ["a", "b"].map(String::from).into_iter().zip(surveys).collect()
    }

    #[test]
    fn a_standby_gets_what_the_primary_needs() {
        let with = |senders, others, spare_gb: u64| Survey {
            limits: vec![
                (Limit::MaxWalSenders, senders, others),
                (Limit::MaxWorkerProcesses, 8, 1),
            ],
            spare_bytes: spare_gb << 30,
            ..Survey::default()
        };
        let expected = [(Limit::MaxSlotWalKeepSize, 10240), (Limit::MaxWalSenders, 15)];
        assert_eq!(raised(&nodes([with(10, 4, 50), with(8, 2, 20)]), 5), expected.into());
    }

    #[test]
    fn the_port_is_free_everywhere() {
        let with = |free: &[u16], api: &[u16]| Survey {
            free_ports: free.into(),
            api_ports: api.into(),
            ..Survey::default()
        };
        assert_eq!(common_port(&nodes([with(&[1, 2, 3], &[]), with(&[2, 3], &[2])])), Some(3));
        assert_eq!(common_port(&nodes([with(&[1], &[]), with(&[2], &[])])), None);
    }
}
