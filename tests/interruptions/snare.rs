//! A point where a call or process is held, so that it can be interrupted there.

use std::sync::Arc;

use tokio::sync::watch;

/// Holds the first one that arrives, until it is released.
#[derive(Default)]
pub(crate) struct Snare {
    caught: watch::Sender<bool>,
    released: watch::Sender<bool>,
    through: watch::Sender<bool>,
}

/// The one that was held drops this when it has done its work.
pub(crate) struct Released(Arc<Snare>);

impl Drop for Released {
    fn drop(&mut self) {
        self.0.through.send_replace(true);
    }
}

impl Snare {
    pub(crate) fn set() -> Arc<Self> {
        Arc::default()
    }

    /// Called by everything that passes. The first one waits until [`Self::release`].
    pub(crate) async fn pass(self: Arc<Self>) -> Option<Released> {
        if self.caught.send_replace(true) {
            return None;
        }
        let _ = self.released.subscribe().wait_for(|&released| released).await;
        Some(Released(self))
    }

    /// Returns once something is held.
    pub(crate) async fn catches(&self) {
        let _ = self.caught.subscribe().wait_for(|&caught| caught).await;
    }

    pub(crate) fn release(&self) {
        self.released.send_replace(true);
    }

    /// If something was held, returns once it has done its work.
    pub(crate) async fn is_through(&self) {
        if *self.caught.borrow() {
            let _ = self.through.subscribe().wait_for(|&through| through).await;
        }
    }
}
