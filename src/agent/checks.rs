//! What an agent finds out about its machine. The judgements are in [`crate::checks`].

use crate::{
    checks::MoveParameters,
    model::{Finding, Health, Inventory},
};

/// The checks of supervise or proxy. They have a time limit and never return an error: a missing answer is reported
/// as a finding.
#[tonic::async_trait]
pub trait Checks: Send + Sync {
    /// What on this machine prevents or endangers a planned failover with the limits and the target in `terms`.
    async fn findings(&self, terms: &MoveParameters) -> Vec<Finding>;
    /// The facts about this machine that the checks before a move compare with those of other agents.
    async fn inventory(&self, terms: &MoveParameters) -> Inventory;
    /// A verdict for each component, as `pgcm status` shows it.
    async fn health(&self) -> Health;
}
