//! Against real programs: etcd, PgBouncer and Postgres are started per test.
//!
//! All are one program: linking each by itself took longer than running it. `make integration` runs it inside the
//! node image.
#![allow(clippy::unwrap_used, reason = "a test ends where something is not as it must be")]

mod access;
mod admission;
mod ancestor;
mod blockers;
mod by_name;
mod chart;
mod checks;
mod constraints;
mod daemons;
mod doctor;
mod etcd;
mod etcd_access;
mod events;
mod failover;
mod formats;
mod growth;
mod hand_over;
mod harmless;
mod history;
mod latecomers;
mod lending;
mod lock;
mod logins;
mod losses;
mod mover;
mod patroni;
mod pgbouncer;
mod pooler_checks;
mod postgres;
mod proxy;
mod publish;
mod receivers;
mod registrations;
mod reload;
mod retire;
mod rush;
mod security;
mod shutdowns;
mod stalls;
mod status;
mod store;
#[path = "../support/mod.rs"]
mod support;
mod truth;
mod upgrade;
mod waits;
mod warm;
mod web;
mod with_lock;
