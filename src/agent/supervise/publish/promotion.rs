//! Lets a caller wait until this node is published as a new primary. The loop hurries meanwhile.

use std::sync::Arc;

use tokio::sync::watch;

use crate::{
    agent::supervise::publish::{Latest, Outcome},
    model::Primary,
};

/// A handle on the loop that publishes. Cheap to clone.
#[derive(Clone)]
pub struct Promotion {
    pub(super) latest: watch::Receiver<Arc<Latest>>,
    /// Has one receiver for each caller that waits.
    pub(super) callers: watch::Sender<()>,
}

impl Promotion {
    /// Returns this node once it is published on a newer `timeline`. `None` if the loop has ended.
    pub async fn after(&self, timeline: u32) -> Option<Primary> {
        let (_waits, mut latest) = (self.callers.subscribe(), self.latest.clone());
        let own = |latest: &Latest| {
            let is_own = matches!(latest.outcome, Outcome::Written | Outcome::Unchanged);
            latest.view().map(|it| it.primary.clone()).filter(|it| is_own && it.timeline > timeline)
        };
        let published = latest.wait_for(|it| own(it).is_some()).await.ok()?;
        own(&published)
    }
}
