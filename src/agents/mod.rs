//! The agents of pgcm (`supervise` and `proxy`): their registration in etcd, their gRPC API, and its client.

pub mod expected;
pub mod fencing;
pub mod gate;
pub mod protocol;
pub mod readers;
pub mod register;
pub mod registration;
pub mod server;
