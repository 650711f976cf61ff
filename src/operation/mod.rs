//! Work that changes the cluster, under the failover lock.
//!
//! Each operation is a table of steps, and [`driver`] runs them all. [`failover`] is the one to read first.

pub mod agents;
pub mod context;
pub mod drain;
pub mod driver;
pub mod failover;
pub mod hand_over;
pub mod held_clients;
pub mod leaving;
pub mod manager_stop;
pub mod options;
mod primary_stop;
pub mod progress;
pub mod restart;
pub mod upgrade;
pub mod with_lock;
