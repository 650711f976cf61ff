//! The daemons `supervise` and `proxy`: their work, their registration in etcd, and their APIs.

pub mod authority;
pub mod checks;
mod counted;
pub mod daemon;
pub mod duplicate_name;
pub mod fencing;
pub mod gate;
pub mod join;
pub mod monitored;
pub mod mover;
pub mod own_address;
pub mod pause;
pub mod proxy;
pub mod register;
pub mod server;
pub mod start;
pub mod supervise;
mod watchdog;
pub mod web;
