//! Checks whether the HAProxy of this machine would disconnect clients that a PgBouncer holds.

use crate::{
    haproxy,
    model::{Check, Finding},
    pgbouncer::Console,
};

/// The sections that choose a PgBouncer like those at `consoles` by the role of its node.
pub(crate) fn harmful(consoles: &[Console]) -> Vec<haproxy::Section> {
    let ports: Vec<u16> = consoles.iter().filter_map(Console::port).collect();
    let mut all = haproxy::sections();
    all.retain(|it| it.asks_for_primary() && ports.iter().any(|port| it.leads_to(*port)));
    all
}

/// A finding for each of them.
pub(crate) fn findings(consoles: &[Console]) -> Vec<Finding> {
    let finding = |section: haproxy::Section| {
        let words = format!(
            "HAProxy's section {} chooses the PgBouncer on the primary's node, so it disconnects its clients after a move",
            section.name
        );
        let remedy = format!(
            "once the PgBouncers of all nodes follow the primary, run on each machine with HAProxy: {}",
            section.change()
        );
        Check::LoadBalancer.warn(words, remedy)
    };
    harmful(consoles).into_iter().map(finding).collect()
}
