//! What an agent finds out about its machine. The judgements are in [`crate::checks`].

use crate::{
    checks::MoveParameters,
    model::{Finding, Health, Inventory},
};

/// The checks of supervise or proxy. They have a time limit and never return an error: a missing answer is reported
/// as a finding.
#[tonic::async_trait]
pub trait Checks: Send + Sync {
    async fn findings(&self, terms: &MoveParameters) -> Vec<Finding>;
    async fn inventory(&self, terms: &MoveParameters) -> Inventory;
    async fn health(&self) -> Health;
}
