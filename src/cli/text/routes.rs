//! The table of `pgcm status` that shows where each PgBouncer points.

use std::collections::BTreeMap;

use crate::{
    cli::text::page::table,
    model::{AgentKind, AgentStatus, ClusterView, Route},
    pgbouncer::backend::Backend,
};

/// A row names at most this many machines.
const NAMED: usize = 4;

/// One row for the machines that send the same databases to the same place. Empty if no agent has told its routes.
pub(super) fn lines(agents: &[AgentStatus], view: Option<&ClusterView>) -> Vec<String> {
    let mut rows: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for agent in agents {
        let machine = &agent.registration.host;
        for route in &agent.routes {
            let databases = some_of(&route.databases, route.more_databases as usize);
            rows.entry((databases, place(route, machine, view))).or_default().push(machine.clone());
        }
    }
    if rows.is_empty() {
        return Vec::new();
    }
    // Such a proxy is older, or its PgBouncer is down, or makes its databases on demand and has none now.
    let is_unknown =
        |it: &&AgentStatus| it.registration.kind == AgentKind::Proxy && it.routes.is_empty();
    for agent in agents.iter().filter(is_unknown) {
        let unknown = rows.entry(("-".to_owned(), "not known".to_owned())).or_default();
        unknown.push(agent.registration.host.clone());
    }
    let row = |((databases, place), machines): (_, Vec<String>)| {
        let (named, others) = machines.split_at(machines.len().min(NAMED));
        [some_of(named, others.len()), databases, place]
    };
    table(["PGBOUNCER ON", "DATABASES", "POINTS AT"], rows.into_iter().map(row))
}

fn some_of(names: &[String], more: usize) -> String {
    names.join(", ") + &if more == 0 { String::new() } else { format!(" and {more} more") }
}

/// The nodes and their roles, as far as the `route` of this `machine` leads to Postgres on nodes. Otherwise what
/// PgBouncer says.
fn place(route: &Route, machine: &str, view: Option<&ClusterView>) -> String {
    let one = |host: &str| {
        let node = view.and_then(|view| {
            let primary = (&*view.primary.name, view.primary.address);
            let (name, _) =
                [primary].into_iter().chain(view.others()).find(|(name, address)| {
                    Backend::new(host).seen_from(machine).is_at(Some(name), Some(*address))
                })?;
            Some(match view.ports.get(name) {
                Some(_) if view.stopped.iter().any(|it| it == name) => format!("{name} (stopped)"),
                Some(port) if u32::from(*port) == route.port => {
                    format!("{name} ({})", if name == primary.0 { "primary" } else { "standby" })
                }
                // That can be another PgBouncer, or the other cluster of an upgrade.
                _ => format!("{name}:{}", route.port),
            })
        });
        let host = if host.is_empty() { "Unix socket" } else { host };
        node.unwrap_or_else(|| format!("{host}:{}", route.port))
    };
    Vec::from_iter(route.host.split(',').map(str::trim).map(one)).join(", ")
}
