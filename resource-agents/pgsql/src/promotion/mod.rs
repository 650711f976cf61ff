//! Decides whether this standby may become the primary. The action `promote` asks this.
//!
//! [`eligibility`] judges the claims in the CIB, and [`quorum_election`] the answers of a quorum's members. Both
//! do no IO. [`election`] asks the other nodes, and [`takeover`] changes the claims.

pub(crate) mod election;
pub(crate) mod eligibility;
pub(crate) mod quorum_election;
#[cfg(test)]
mod simulation;
pub(crate) mod takeover;
