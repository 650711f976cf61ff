//! Highly available Postgres under Patroni or Pacemaker, and planned failovers (switchovers) that clients notice only as
//! latency.
//!
//! The modules stand on floors, and import only from lower ones. `ARCHITECTURE.md` has the map. Begin with
//! [`operation::failover`], [`agent::supervise::decision`] and [`model::check`].

pub mod agent;
pub mod checks;
pub mod cli;
pub mod config;
mod cryptography;
pub mod event_command;
pub mod events;
pub mod exit;
mod haproxy;
pub mod http_client;
pub mod machine;
pub mod manager;
pub mod metrics;
pub mod model;
pub mod operation;
pub mod pgbouncer;
pub mod report;
pub mod rpc;
pub mod setup;
pub mod shutdown;
pub mod store;
pub mod tls;
pub mod version;
pub mod wiring;
