//! `pgcm supervise`: publishes the primary in etcd, on every Postgres node.
//!
//! [`decision`] says what a node may publish and does no IO. [`publish`] is the loop that polls and writes.

pub mod checks;
pub mod decision;
#[cfg(test)]
pub(crate) mod decision_tests;
pub mod history_metrics;
pub mod publish;
pub mod readers;
pub mod remote;
pub mod stop_interceptor;
pub mod upgrade;
