//! The history of changes of the primary, planned and unplanned, for `pgcm history`.
//!
//! [`change`] defines the entries. [`store`] reads and writes them in etcd. [`metrics`] shows the last ones to
//! monitoring.

pub mod change;
pub mod command;
pub mod late;
pub mod metrics;
pub mod store;
pub mod text;
