//! Real programs for tests: each starts in a directory of its own and ends with its value.
#![allow(dead_code, unreachable_pub, reason = "each test file uses a part of this")]
#![allow(clippy::unwrap_used, reason = "a test ends where something is not as it must be")]

pub mod certificates;
pub mod config;
pub mod consul;
pub mod daemon;
pub mod etcd;
pub mod failover;
pub mod fake_cluster;
pub mod fake_console;
pub mod http;
pub mod kubernetes;
pub mod pgbouncer;
pub mod pgcm;
pub mod postgres;
pub mod process;
pub mod silence;
pub mod stage;
pub mod switch;
pub mod wire;

use std::time::Duration;

pub(crate) use pgcm_testing::{eventually, free_port};

/// The longest limit that pgcm accepts. A test that would wait for it fails as hung before.
pub const NEVER: Duration = Duration::from_secs(600);

/// A limit that a test waits for, and that all healthy calls of the test must keep. They need milliseconds.
pub fn margin() -> Duration {
    pgcm_testing::slow(Duration::from_secs(4))
}
