//! Decides whether this standby may become the primary. The action `promote` asks this.
//!
//! [`eligibility`] judges the claims in the CIB, and [`quorum_election`] the answers of a quorum's members. Both
//! do no IO. [`election`] asks the other nodes, and [`takeover`] changes the claims. [`writable`] waits for the end of
//! the promotion, [`blockers`] ends the sessions that delay it, and [`announcement`] finishes it in the first monitor.

pub(crate) mod announcement;
pub(crate) mod blockers;
pub(crate) mod election;
pub(crate) mod eligibility;
pub(crate) mod quorum_election;
pub(crate) mod takeover;
pub(crate) mod writable;
