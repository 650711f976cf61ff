//! Highly available Postgres under Patroni or Pacemaker, and planned failovers (switchovers) that clients notice only as
//! latency.
//!
//! Modules in reading order:
//!
//! - [`cli`]: all flags and help texts.
//! - [`command`]: starts each subcommand: from the configuration to its parts, from errors to exit codes.
//! - [`config`]: every setting, with its default and its checks.
//! - [`cluster`]: the view of the cluster that pgcm publishes in etcd.
//! - [`format`](mod@format): the format of stored values, for clusters with several versions of pgcm.
//! - [`supervise`]: publishes the primary; runs on every Postgres node.
//! - [`proxy`]: keeps PgBouncer pointed at the primary.
//! - [`failover`]: the planned failover, a table of steps.
//! - [`pause`]: pauses and resumes the PgBouncers of this machine.
//! - [`manager`]: the trait for the cluster manager, Pacemaker and Patroni behind it, and the move of the primary.
//! - [`checks`]: what prevents a planned failover, and the health of an agent.
//! - [`agents`]: the gRPC API of supervise and proxy, and their registration in etcd.
//! - [`certificates`]: the certificates of that API.
//! - [`etcd`]: the etcd client, and the failover lock.
//! - [`pgbouncer`]: PgBouncer's admin console and its configuration file.
//! - [`status`]: `pgcm status`.
//! - [`doctor`]: `pgcm doctor`, which puts the findings of all checks in order.
//! - [`history`]: past changes of the primary.
//! - [`events`]: runs the operator's commands when something happens.
//! - [`with_lock`]: runs a command while holding the failover lock.
//! - [`web`], [`metrics`]: metrics, health and roles over HTTP.
//! - [`shutdown`], [`exit`], [`table`]: the end after a signal, exit codes, tables for the terminal.
//! - [`version`]: which build this is.

pub mod agent;
pub mod checks;
pub mod cli;
pub mod config;
pub mod etcd;
pub mod event_command;
pub mod events;
pub mod exit;
pub mod manager;
pub mod metrics;
pub mod model;
pub mod operation;
pub mod pgbouncer;
pub mod report;
pub mod rpc;
pub mod shutdown;
pub mod tls;
pub mod version;
pub mod wiring;
