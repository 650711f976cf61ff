//! Safeguards against client errors that are off until the operator switches them on.

use std::fs;

use crate::{
    config::Config,
    manager::profile::{Advice, Profile},
    model::{AgentKind, Check, Finding},
};

/// systemd has a link here for each unit that is active.
const ACTIVE_UNITS: &str = "/run/systemd/units";

/// A suggestion if the setting of this `kind` of agent is off.
pub(crate) fn setting(config: &Config, kind: AgentKind) -> Option<Finding> {
    let (is_off, words, setting, section) = match kind {
        AgentKind::Proxy => (
            config.proxy.hold_without_primary.get().is_zero()
                && !config.pgbouncer.admin_sockets.is_empty(),
            "after a crash of the primary, clients get errors until there is a new one",
            "hold-without-primary = \"50s\"",
            "proxy",
        ),
        AgentKind::Supervise => (
            !config.failover.hold_for_manager && config.postgres.host.is_empty(),
            "clients get errors if somebody asks the cluster manager itself to move or restart Postgres",
            "hold-for-manager = true",
            "failover",
        ),
    };
    let remedy =
        format!("write {setting} into the section [{section}] there, and restart pgcm-{kind}");
    is_off.then(|| Check::Safeguards.warn(words, remedy))
}

/// A suggestion if systemd runs this machine, but no `pgcm-hand-over@` for a unit that is active.
pub(crate) fn hand_over(manager: &dyn Profile) -> Option<Finding> {
    let links = fs::read_dir(ACTIVE_UNITS).ok()?.flatten();
    let links: Vec<String> = links.filter_map(|it| it.file_name().into_string().ok()).collect();
    let is_on = hands_over(&links);
    let words = "a reboot of this node, or a stop of its cluster manager, causes client errors";
    let remedy = format!("run there: {}", manager.advice(Advice::HandOver));
    (!is_on).then(|| Check::Safeguards.warn(words, remedy))
}

fn hands_over(links: &[String]) -> bool {
    let units = || links.iter().filter_map(|it| it.strip_prefix("invocation:"));
    let mut instances = units().filter_map(|it| it.strip_prefix("pgcm-hand-over@"));
    instances.any(|manager| units().any(|it| it == manager))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hand_over_for_a_unit_that_does_not_run_is_none() {
        for (instance, expected) in [("manager@17-main", true), ("manager", false)] {
            let units = ["manager@17-main".to_owned(), format!("pgcm-hand-over@{instance}")];
            assert_eq!(hands_over(&units.map(|it| format!("invocation:{it}.service"))), expected);
        }
    }
}
