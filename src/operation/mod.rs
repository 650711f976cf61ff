//! Work that changes the cluster, under the failover lock.

pub mod agents;
pub mod drain;
pub mod failover;
pub mod hand_over;
pub mod held_clients;
pub mod leaving;
pub mod pipeline;
pub mod progress;
pub mod restart;
pub mod run;
pub mod upgrade;
pub mod with_lock;
