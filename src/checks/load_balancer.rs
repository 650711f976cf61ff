//! Checks whether the HAProxy of this machine would disconnect clients that a PgBouncer holds.

use crate::{
    haproxy,
    model::{Check, Finding},
    pgbouncer::Console,
};

/// The sections that choose a PgBouncer like those at `consoles` by the role of its node.
pub(crate) fn sections(consoles: &[Console]) -> Vec<haproxy::Section> {
    haproxy::for_writers(&ports(consoles))
}

pub(crate) fn ports(consoles: &[Console]) -> Vec<u16> {
    consoles.iter().filter_map(Console::port).collect()
}

/// The command that changes such sections.
pub(crate) fn command(consoles: &[Console]) -> String {
    let port = ports(consoles).into_iter().next().filter(|it| *it != 6432);
    format!("pgcm load-balancer{}", port.map(|it| format!(" --port {it}")).unwrap_or_default())
}

/// A finding for each of them that pgcm has not changed.
pub(crate) fn findings(consoles: &[Console]) -> Vec<Finding> {
    let finding = |section: haproxy::Section| {
        let words = format!(
            "HAProxy's section {} disconnects its clients when the primary moves",
            section.name
        );
        let remedy = format!(
            "once all nodes have joined, run on each machine with HAProxy: {}; if a program writes HAProxy's file, copy the \
             change into its template",
            command(consoles)
        );
        Check::LoadBalancer.warn(words, remedy)
    };
    sections(consoles).into_iter().filter(|it| !it.is_rerouted).map(finding).collect()
}
