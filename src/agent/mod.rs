//! The agents of pgcm (`supervise` and `proxy`): their registration in etcd, their gRPC API, and its client.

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
pub mod supervise;
pub mod web;
