//! Waits for something that sends no notice when it happens.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Asks `is_done` at once, and again after each `pause`. Returns false if it still says no after `limit`.
pub async fn until(limit: Duration, pause: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !is_done() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(pause).await;
    }
    true
}
