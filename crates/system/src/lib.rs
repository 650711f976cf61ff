//! Access to the operating system: processes with time limits, files, clocks, users and the log.
//!
//! This crate must not talk to Postgres, Pacemaker, etcd or PgBouncer, and must not use another crate of pgcm.
//!
//! Start with [`command`], which runs all other programs, then read [`files`] and [`user`].

pub mod address;
pub mod clock;
pub mod command;
pub mod descendants;
pub mod disk;
mod enums;
pub mod error;
pub mod files;
pub mod listening;
pub mod log;
pub mod ownership;
pub mod poke;
pub mod poll;
pub mod printable;
pub mod proc;
pub mod restart_request;
pub mod root;
pub mod running;
pub mod shell;
pub mod signals;
pub mod span;
pub mod stop_notice;
pub mod streams;
pub mod user;
