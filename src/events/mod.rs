//! Events: runs the operator's commands when something happens to the cluster. `docs/guides/monitoring.md` lists them.
//!
//! One supervise at a time does this. It compares what `pgcm status` shows with what it knew before. [`journal`] says
//! what is new, and [`problem`] which states are worth an event. [`deliver`] does the IO.

pub mod deliver;
pub mod journal;
pub mod problem;
