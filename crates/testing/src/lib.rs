//! What all tests of pgcm share.
//!
//! A test asserts order and outcome. It waits with [`eventually`] or [`ends`], which have the only
//! limit, [`hang_limit`]. How long something should take is a [`goal`], which `make bench` judges.

pub mod commits;
mod goal;
pub mod ledger;
mod port;
mod wait;
mod wording;

pub use goal::goal;
pub use port::free_port;
pub use wait::{Seen, blocking, ends, equal, eventually, eventually_within, hang_limit, slow};
pub use wording::Says;
