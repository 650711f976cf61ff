//! Waits for something that sends no notice when it happens.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The pace and the deadline of a loop that asks again and again.
#[derive(Debug, Clone, Copy)]
pub struct Poller {
    deadline: Instant,
    interval: Duration,
}

impl Poller {
    /// A loop that gives up `limit` from now.
    pub fn new(limit: Duration, interval: Duration) -> Self {
        Self::until(Instant::now() + limit, interval)
    }

    /// A loop that gives up at `deadline`.
    pub fn until(deadline: Instant, interval: Duration) -> Self {
        Self { deadline, interval }
    }

    /// Whether the deadline has passed.
    pub fn is_over(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Returns false at once if the deadline has passed. Otherwise waits for the interval, but not beyond the deadline.
    pub async fn again(&self) -> bool {
        let has_time = !self.is_over();
        if has_time {
            sleep_until(self.deadline.min(Instant::now() + self.interval)).await;
        }
        has_time
    }
}

/// Asks `is_done` at once, and again after each `interval`. Returns false if it still says no after `limit`.
pub async fn until(limit: Duration, interval: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let poller = Poller::new(limit, interval);
    while !is_done() {
        if !poller.again().await {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_question_is_asked_at_the_deadline() {
        let (begun, mut asked) = (Instant::now(), Vec::new());
        let is_done = || {
            asked.push(begun.elapsed().as_secs());
            false
        };
        assert!(!until(Duration::from_secs(5), Duration::from_secs(2), is_done).await);
        assert_eq!(asked, [0, 2, 4, 5]);
    }
}
