//! etcd as the store.

pub(crate) mod checks;
pub mod members;
pub mod problem;
pub mod tls;
