//! Decides whether a database of PgBouncer leads to the primary. No IO.

use std::net::IpAddr;

use crate::{
    model::invitation::{Front, Node},
    pgbouncer::backend::Backend,
    setup::pooler::edit::OriginalRoute,
};

/// Where a database connects.
#[derive(Debug, Clone, Default)]
pub(super) struct Server {
    pub host: String,
    /// What the `host` resolves to.
    pub addresses: Vec<IpAddr>,
    /// It uses a Unix socket, or an address of this machine that does not float.
    pub is_here: bool,
    pub port: u16,
}

impl Server {
    /// Whether it connects to this `address`. A name counts only if it resolves to that, because its line will be rewritten.
    pub(super) fn is_at(&self, address: IpAddr) -> bool {
        Backend::new(&self.host).resolved_to(&self.addresses).is_only_at(None, Some(address))
    }
}

/// The cluster, as this machine sees it.
#[derive(Debug, Clone, Copy)]
pub(in crate::setup) struct Map<'a> {
    pub nodes: &'a [Node],
    pub primary: &'a Node,
    /// `None` on an application machine.
    pub own: Option<&'a Node>,
    pub fronts: &'a [Front],
}

impl Map<'_> {
    /// The way of a database to the primary, and the port that its template needs. `None` if it leads elsewhere, or nobody
    /// knows where.
    pub(super) fn way(&self, server: &Server) -> Option<(OriginalRoute, String)> {
        let port = server.port;
        let is_it = |it: &&Front| port == it.address.port() && server.is_at(it.address.ip());
        if let Some(front) = self.fronts.iter().find(is_it) {
            return Some((
                OriginalRoute::Indirect,
                front.pooler.map_or_else(|| self.port(), |it| it.to_string()),
            ));
        }
        if self.floating().any(|it| server.is_at(it)) {
            return Some((OriginalRoute::Indirect, port.to_string()));
        }
        if self.is_local(server) {
            // Clients that pgcm held here would hang when that address has left.
            return self.floating().next().is_none().then(|| (OriginalRoute::Local, self.port()));
        }
        let is_primary =
            port == self.primary.port && self.primary.addresses.iter().any(|it| server.is_at(*it));
        is_primary.then(|| (OriginalRoute::Fixed(self.primary.name.clone()), self.port()))
    }

    /// The way of a database that the operator has named.
    pub(super) fn named_way(&self, server: &Server) -> OriginalRoute {
        if self.is_local(server) { OriginalRoute::Local } else { OriginalRoute::Indirect }
    }

    pub(super) fn is_local(&self, server: &Server) -> bool {
        server.is_here && self.own.is_some_and(|own| own.port == server.port)
    }

    /// The addresses that move with the primary.
    pub(in crate::setup) fn floating(&self) -> impl Iterator<Item = IpAddr> {
        self.fronts.iter().filter(|it| it.is_floating).map(|it| it.address.ip())
    }

    /// The port of the primary's Postgres, in the language of templates.
    pub(super) fn port(&self) -> String {
        let is_shared = self.nodes.iter().all(|it| it.port == self.primary.port);
        if is_shared { self.primary.port.to_string() } else { "{{ port }}".to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn a_database_follows_only_if_it_is_seen_to_lead_to_the_primary() {
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let node = |last: u8| Node {
            name: format!("pg0{last}"),
            addresses: vec![ip(last)],
            port: 5432,
            ..Node::default()
        };
        let server = |last, is_here, port| Server {
            host: "db".into(),
            addresses: vec![ip(last)],
            is_here,
            port,
        };
        let nodes = [node(1), node(2), node(3)];
        let front = |port, pooler| Front {
            address: SocketAddr::new(ip(9), port),
            pooler,
            is_floating: false,
        };
        let fronts = [front(5000, None), front(5002, Some(6432))];
        let map = Map { nodes: &nodes, primary: &nodes[0], own: Some(&nodes[1]), fronts: &fronts };
        for (last, is_here, port, expected) in [
            (1, false, 5432, Some((OriginalRoute::Fixed("pg01".to_owned()), "5432"))),
            (2, true, 5432, Some((OriginalRoute::Local, "5432"))),
            (9, false, 5000, Some((OriginalRoute::Indirect, "5432"))),
            (9, false, 5002, Some((OriginalRoute::Indirect, "6432"))),
            // A standby, another cluster on the same machines, and the load balancer's port for reads.
            (3, false, 5432, None),
            (1, false, 5433, None),
            (2, true, 5433, None),
            (9, false, 5001, None),
        ] {
            let way = map.way(&server(last, is_here, port));
            assert_eq!(way, expected.map(|(way, port)| (way, port.to_owned())), "{last} {port}");
        }
        assert_eq!(
            Map { own: None, ..map }.way(&Server {
                is_here: true,
                port: 5432,
                ..Server::default()
            }),
            None
        );
        let floating = Map { fronts: &[Front { is_floating: true, ..fronts[0] }], ..map };
        let at = |last, is_here, port| floating.way(&server(last, is_here, port));
        assert_eq!(at(9, true, 6432), Some((OriginalRoute::Indirect, "6432".to_owned())));
        assert_eq!(at(2, true, 5432), None, "its clients come by the floating address");
        let mixed = [node(1), Node { port: 5433, ..node(2) }];
        assert_eq!(Map { nodes: &mixed, ..map }.port(), "{{ port }}");
    }
}
