//! What the primary can tell about a standby that does not answer this machine. No IO.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use crate::model::ClusterView;

/// For this long after a move, slow logins are expected: all pools open, and those of readers open again at the standbys.
const RUSH: Duration = Duration::from_secs(30);

/// The primary that PgBouncer's files lead to. If it is as slow as a standby, the cause is not in that standby.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Witness {
    address: Option<IpAddr>,
    port: Option<u16>,
    /// The ports of Postgres on all nodes.
    ports: BTreeSet<u16>,
    /// The standbys that it has published for readers, because they keep up with it.
    pub(super) readers: BTreeSet<IpAddr>,
    /// When the files last got another primary.
    pub(super) moved_at: Option<Instant>,
}

impl Witness {
    /// Notes that the primary is at `address`, and has published this `view`.
    pub(super) fn see(&mut self, address: IpAddr, view: Option<&ClusterView>) {
        let readers = view
            .into_iter()
            .flat_map(|view| view.standbys.iter().filter(|it| view.readers.contains(&it.name)));
        self.address = Some(address);
        self.port = view.and_then(|it| it.ports.get(&it.primary.name).copied());
        self.ports = view.into_iter().flat_map(|it| it.ports.values().copied()).collect();
        self.readers = readers.filter_map(|it| it.address).collect();
    }

    /// The primary's counterpart of `server`: its Postgres, or else the same port, where it may have a pooler too.
    pub(super) fn like(&self, server: SocketAddr) -> Option<SocketAddr> {
        let port = self.port.filter(|_| self.ports.contains(&server.port()));
        Some(SocketAddr::new(self.address?, port.unwrap_or(server.port())))
    }

    /// Whether the last move was so recent that a slow server is probably busy.
    pub(super) fn is_rush(&self) -> bool {
        self.moved_at.is_some_and(|at| at.elapsed() < RUSH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::proxy::desired::tests::view;

    #[test]
    fn postgres_is_compared_with_postgres_and_a_pooler_with_a_pooler() {
        let (mut view, mut witness) = (view("10.0.0.1"), Witness::default());
        view.ports = [("pg01".to_owned(), 5432), ("pg02".to_owned(), 5433)].into();
        witness.see(view.primary.address, Some(&view));
        for (port, expected) in [(5433, 5432), (6432, 6432)] {
            let found = witness.like(([10, 0, 0, 2], port).into());
            assert_eq!(found, Some(([10, 0, 0, 1], expected).into()));
        }
    }
}
