//! The interruption matrix: interrupts a failover, and everything that it needs, at every step and in the
//! middle of each, in every way.
//!
//! All programs are real, including etcd, Postgres and PgBouncer. Only Pacemaker is replaced. After each
//! interruption clients can write again. No acknowledged commit is lost. Nothing stays paused, constrained or
//! locked. `pgcm status` says what happened, and the next failover works.
//!
//! [`sample`] runs a few interruptions, and [`whole`] all of them. [`limits`] explains why neither depends on
//! the speed of the machine.
#![allow(clippy::unwrap_used, reason = "tests")]

mod abandoned;
mod aftermath;
mod cell;
mod coordinator;
mod director;
mod drain;
mod expiry;
mod lanes;
mod limits;
mod matrix;
mod newcomer;
mod outage;
mod outcomes;
mod overtake;
mod relay;
mod sample;
mod snare;
mod stage;
mod strike;
#[path = "../support/mod.rs"]
mod support;
mod unprinted;
mod whole;
mod writers;
