//! The Docker cluster and its clients, for every test binary that drives a whole cluster.
#![allow(dead_code, reason = "each test binary uses a part of this")]

pub(crate) mod cluster;
mod data;
pub(crate) mod fuse;
pub(crate) mod held;
pub(crate) mod load;
pub(crate) mod patroni;
pub(crate) mod pods;
pub(crate) mod sessions;
pub(crate) mod state;
pub(crate) mod watched;
