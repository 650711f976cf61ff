//! Notices at once when a Postgres stops, by a connection on which nothing is sent.
//!
//! A fast shutdown closes only the connections that Postgres took while it accepted clients. A later connection shows
//! nothing, and before version 18 the shutdown even waits for it. So a connection is kept only if Postgres was seen running
//! after the connection was opened.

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
        // At the end of a shutdown, Postgres leaves the login unanswered and waits for the connection. So the first limit is
        // short. It grows, because a server whose logins are slow must be watched too.
        let mut limit = probe::BUSY;
        while limit < LIFETIME {
            let mut wire = Self::open(server).await?;
            let answer = tokio::select! {
                answer = probe::accepts_within(server, limit) => answer.ok()?,
                () = wire.ends() => return None,
            };
            match answer {
                Answer::Accepts => return Some(wire),
                Answer::Late => limit *= 2,
            }
        }
        None
    }

    /// Returns when the connection has ended, or cannot be replaced. That alone proves nothing: [`probe::accepts`] does.
    pub(super) async fn trips(mut self) {
        while timeout_at(self.opened + LIFETIME, self.ends()).await.is_err() {
            let Some(next) = self.replace(OVERLAP).await else { return };
            self = next;
        }
    }

    /// A new connection, if this one stays open next to it for the `overlap`. Unlike a login, that leaves no error in the
    /// log of Postgres. A smart shutdown closes no connection. supervise ends this one once it sees no other session.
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
    use tokio::{io::AsyncWriteExt, net::TcpListener, time::sleep};

    use super::*;

    /// A connection to a listener, and the listener's end of it.
    async fn connected(listener: &TcpListener) -> (Tripwire, TcpStream) {
        let server = listener.local_addr().expect("bound");
        let stream = TcpStream::connect(server).await.expect("connected");
        (Tripwire { server, stream, opened: Instant::now() }, accept(listener).await)
    }

    async fn listen() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").await.expect("a port")
    }

    async fn accept(listener: &TcpListener) -> TcpStream {
        ends("a client connects", listener.accept()).await.expect("a client").0
    }

    async fn is_closed(mut accepted: TcpStream) {
        assert_eq!(ends("the client closes", accepted.read(&mut [0])).await.expect("read"), 0);
    }

    #[tokio::test]
    async fn a_new_connection_is_closed_if_a_shutdown_ends_the_old_one() {
        let listener = listen().await;
        let (wire, old) = connected(&listener).await;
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
        let listener = listen().await;
        let (wire, old) = connected(&listener).await;
        let next = wire.replace(Duration::from_millis(1)).await.expect("replaced");
        is_closed(old).await;
        drop(listener);
        ends("it trips", next.trips()).await;
    }

    #[tokio::test]
    async fn a_connection_is_closed_while_the_login_has_no_answer_and_kept_once_a_slow_login_has_one()
     {
        let listener = listen().await;
        let server = listener.local_addr().expect("bound");
        let serves = async {
            is_closed(accept(&listener).await).await;
            loop {
                let mut client = accept(&listener).await;
                tokio::spawn(async move {
                    if client.read(&mut [0; 1000]).await.is_ok_and(|bytes| bytes > 0) {
                        sleep(probe::BUSY * 3 / 2).await;
                        let _ = client.write_all(probe::tests::ASKS_FOR_A_PASSWORD).await;
                    }
                });
            }
        };
        tokio::select! {
            wire = ends("the server is watched", Tripwire::set(server)) => assert!(wire.is_some()),
            () = serves => {}
        }
    }
}
