//! Ports for servers that start later.

use std::{
    io,
    sync::atomic::{AtomicU16, Ordering},
};

use tokio::net::TcpSocket;

/// The kernel picks ports above these for connections and for port 0. There, a server that starts a
/// second later may find its port taken.
const FIRST: u16 = 10_000;
const SLOTS: u16 = 16;
const PORTS_OF_A_SLOT: u16 = 1_400;

/// Returns a port that nobody listens on, and that no other running test is given.
///
/// # Panics
/// When all ports of this test are taken.
pub fn free_port() -> u16 {
    static GIVEN: AtomicU16 = AtomicU16::new(0);
    // Each test is a process of its own, and nextest numbers those that run at the same time.
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok().and_then(|slot| slot.parse().ok());
    let first = FIRST + slot.unwrap_or(0_u16) % SLOTS * PORTS_OF_A_SLOT;
    (0..PORTS_OF_A_SLOT)
        .map(|_| first + GIVEN.fetch_add(1, Ordering::Relaxed) % PORTS_OF_A_SLOT)
        .find(|port| probe(*port).is_ok())
        .expect("a port is free")
}

/// Binds `port` unless somebody listens there.
///
/// The socket must not listen itself. A process that another thread is starting has a copy of it until its `exec`, and
/// that copy would keep the server from its port.
fn probe(port: u16) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([0, 0, 0, 0], port).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_probe_that_is_still_open_keeps_no_server_from_its_port() {
        let port = free_port();
        let _copy = probe(port).unwrap();
        let _server = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert_eq!(probe(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
