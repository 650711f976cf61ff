//! Puts each of the two daemons together from its parts.

pub mod proxy;
pub mod supervise;
