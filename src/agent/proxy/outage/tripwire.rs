//! Notices at once when a Postgres stops, by a connection on which nothing is sent.
//!
//! A shutdown closes only the connections that Postgres took while it accepted clients. A later connection shows nothing,
//! and before version 18 the shutdown even waits for it. So a connection is kept only if Postgres was seen running after
//! the connection was opened.

use std::{net::SocketAddr, time::Duration};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

use crate::agent::proxy::outage::probe::{self, Answer};

/// A connection is replaced at this age. With the [`OVERLAP`], it ends before an `authentication_timeout` of 30 s does that.
const LIFETIME: Duration = Duration::from_secs(25);
/// How long the old connection must outlive the opening of the new one. A busy Postgres needs a moment to close it.
const OVERLAP: Duration = Duration::from_secs(3);

/// A connection that Postgres closes when it stops or crashes, and the kernel within two seconds if the machine is silent.
/// It costs Postgres an idle process, and none of its `max_connections`.
pub(super) struct Tripwire {
    server: SocketAddr,
    stream: TcpStream,
    opened: Instant,
}

impl Tripwire {
    /// Connects to `server`. `None` unless the server accepts clients after that.
    pub(super) async fn set(server: SocketAddr) -> Option<Self> {
        let mut wire = Self::open(server).await?;
        let answer = tokio::select! {
            // A server whose logins are slow, perhaps because of its DNS, must be watched too.
            answer = probe::accepts_within(server, LIFETIME) => answer,
            () = wire.ends() => return None,
        };
        (answer == Ok(Answer::Accepts)).then_some(wire)
    }

    /// Returns when the connection has ended, or cannot be replaced. That alone proves nothing: [`probe::accepts`] does.
    pub(super) async fn trips(mut self) {
        while timeout_at(self.opened + LIFETIME, self.ends()).await.is_err() {
            let Some(next) = self.replace(OVERLAP).await else { return };
            self = next;
        }
    }

    /// A new connection, if this one stays open next to it for the `overlap`. Unlike a login, that leaves no line in the
    /// log of Postgres.
    async fn replace(mut self, overlap: Duration) -> Option<Self> {
        let next = Self::open(self.server).await?;
        timeout(overlap, self.ends()).await.is_err().then_some(next)
    }

    async fn open(server: SocketAddr) -> Option<Self> {
        let stream = probe::knock(server).await.ok()?;
        // Without these, only a server that closes the connection is noticed.
        let _ = setsockopt(&stream, sockopt::TcpKeepIdle, &1)
            .and(setsockopt(&stream, sockopt::TcpKeepInterval, &1))
            .and(setsockopt(&stream, sockopt::TcpKeepCount, &1))
            .and(setsockopt(&stream, sockopt::KeepAlive, &true));
        Some(Self { server, stream, opened: Instant::now() })
    }

    async fn ends(&mut self) {
        let _ = self.stream.read(&mut [0]).await;
    }
}

#[cfg(test)]
mod tests {
    use pgcm_testing::ends;
    use tokio::net::TcpListener;

    use super::*;

    /// A listener, a connection to it, and the listener's end of that connection.
    async fn connected() -> (TcpListener, Tripwire, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let wire = Tripwire::open(listener.local_addr().expect("bound")).await.expect("open");
        let accepted = accept(&listener).await;
        (listener, wire, accepted)
    }

    async fn accept(listener: &TcpListener) -> TcpStream {
        ends("a client connects", listener.accept()).await.expect("a client").0
    }

    async fn is_closed(mut accepted: TcpStream) {
        assert_eq!(ends("the client closes", accepted.read(&mut [0])).await.expect("read"), 0);
    }

    #[tokio::test]
    async fn a_new_connection_is_closed_if_a_shutdown_ends_the_old_one() {
        let (listener, wire, old) = connected().await;
        let shutdown = async {
            let late = accept(&listener).await;
            drop(old);
            is_closed(late).await;
        };
        let (next, ()) = tokio::join!(wire.replace(Duration::from_hours(1)), shutdown);
        assert!(next.is_none());
    }

    #[tokio::test]
    async fn a_connection_that_stays_open_is_replaced_and_the_new_one_trips() {
        let (listener, wire, old) = connected().await;
        let next = wire.replace(Duration::from_millis(1)).await.expect("replaced");
        is_closed(old).await;
        drop(accept(&listener).await);
        ends("it trips", next.trips()).await;
    }
}
