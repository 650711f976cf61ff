//! Puts each of the two daemons together from its parts.

pub mod proxy;
pub(crate) mod stand_in;
pub mod supervise;
