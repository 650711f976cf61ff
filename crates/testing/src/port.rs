//! Ports for servers that start later.

use std::{
    net::TcpListener,
    sync::atomic::{AtomicU16, Ordering},
};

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
        .find(|port| TcpListener::bind(("0.0.0.0", *port)).is_ok())
        .expect("a port is free")
}
