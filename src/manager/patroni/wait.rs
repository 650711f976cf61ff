//! Waits for a change that Patroni makes in one of its next loops.

use std::time::Duration;

use pgcm_system::{error::chain, poll::Poller};

use crate::manager::ManagerError;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Asks `is_done` until it says yes. An error counts as no: Patroni may be starting, and it refuses a change that meets
/// another one.
///
/// # Errors
/// After the `limit`. The text is empty, or has the last error after a colon.
pub(super) async fn until<F: Future<Output = Result<bool, ManagerError>>>(
    limit: Duration,
    is_done: impl Fn() -> F,
) -> Result<(), String> {
    let poller = Poller::new(limit, POLL_INTERVAL);
    loop {
        let why = match is_done().await {
            Ok(true) => return Ok(()),
            Ok(false) => String::new(),
            Err(error) => format!(": {}", chain(&*error)),
        };
        if !poller.again().await {
            return Err(why);
        }
    }
}
