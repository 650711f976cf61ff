//! Decides whether a pool of PgBouncer leads to a node. No IO, so no name is resolved.

use std::net::IpAddr;

/// Where a database of PgBouncer connects, or where one of its server connections ends.
#[derive(Debug, Clone, Copy)]
pub struct Backend<'a> {
    /// As in the option `host`: addresses or names with commas between them, or the directory of a Unix socket.
    hosts: &'a str,
    machine: Option<&'a str>,
    resolved: &'a [IpAddr],
}

impl<'a> Backend<'a> {
    pub fn new(hosts: &'a str) -> Self {
        Self { hosts, machine: None, resolved: &[] }
    }

    /// The PgBouncer runs on this `machine`, so a Unix socket or a loopback address leads there.
    pub fn seen_from(self, machine: &'a str) -> Self {
        Self { machine: Some(machine), ..self }
    }

    /// The caller has resolved the name in `hosts` to these addresses.
    pub fn resolved_to(self, resolved: &'a [IpAddr]) -> Self {
        Self { resolved, ..self }
    }

    /// Whether one of the hosts is the `node`, which has this `address`. `pg02.example.com` is the node `pg02`.
    pub fn is_at(self, node: Option<&str>, address: Option<IpAddr>) -> bool {
        let is_own = node.is_some() && self.machine == node;
        self.hosts.split(',').map(str::trim).any(|host| match host.parse::<IpAddr>() {
            Ok(ip) => Some(ip) == address || (ip.is_loopback() && is_own),
            Err(_) if ["", "localhost"].contains(&host) || host.starts_with(['/', '@']) => is_own,
            Err(_) if address.is_some_and(|it| self.resolved.contains(&it)) => true,
            Err(_) => {
                let domain = node.and_then(|name| host.strip_prefix(name));
                domain.is_some_and(|it| it.is_empty() || it.starts_with('.'))
            }
        })
    }

    /// Like [`Self::is_at`], but false for a list of hosts, which is meant for readers.
    pub fn is_only_at(self, node: Option<&str>, address: Option<IpAddr>) -> bool {
        !self.hosts.contains(',') && self.is_at(node, address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_known_by_its_address_its_name_or_from_its_own_machine() {
        let (node, address) = (Some("pg01"), Some([10, 0, 0, 1].into()));
        for (hosts, among_only_and_local) in [
            ("10.0.0.1", [true, true, true]),
            ("pg01", [true, true, true]),
            ("pg01.example.com", [true, true, true]),
            ("pg011", [false, false, false]),
            ("10.0.0.11", [false, false, false]),
            ("10.0.0.2, 10.0.0.1", [true, false, true]),
            ("pg01.example.com,pg02.example.com", [true, false, true]),
            ("127.0.0.1", [false, false, true]),
            ("/run/postgresql", [false, false, true]),
            ("", [false, false, true]),
        ] {
            let [far, near] = ["app01", "pg01"].map(|it| Backend::new(hosts).seen_from(it));
            let found = [
                far.is_at(node, address),
                far.is_only_at(node, address),
                near.is_at(node, address),
            ];
            assert_eq!(found, among_only_and_local, "{hosts}");
        }
    }
}
