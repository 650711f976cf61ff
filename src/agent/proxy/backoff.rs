//! Keeps many proxies from overloading a server. No IO.
//!
//! All proxies ask at the same time, when the primary is silent. A cluster manager also works on requests that their
//! clients have given up. At a fixed rate it would never catch up, and its supervise could not publish the new primary.

use std::time::{Duration, Instant};

/// A request that takes this long shows a busy server, or has had no answer.
const SLOW: Duration = Duration::from_millis(400);
/// The longest delay that slow requests cause.
const LONGEST: Duration = Duration::from_secs(5);

/// The interval of a poll for which clients have `waited` this long. It adds at most a tenth, or the `least`, to their wait.
pub(super) fn growing(waited: Duration, least: Duration) -> Duration {
    (waited / 10).min(Duration::from_millis(500)).max(least)
}

/// Tells when a request may be repeated. The delay doubles while requests are slow, and ends with the first quick one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backoff {
    slow_since: Option<Instant>,
    next: Option<Instant>,
}

impl Backoff {
    /// Whether the delay is over, and an `interval` after it.
    pub(super) fn is_due(&self, now: Instant, interval: Duration) -> bool {
        self.next.is_none_or(|next| now >= next + interval)
    }

    /// Notes a request, with or without an answer.
    pub(super) fn note(&mut self, asked: Instant, ended: Instant) {
        // An earlier outage says nothing about this one.
        let earlier = self.slow_since.filter(|_| !self.is_due(asked, 2 * LONGEST));
        self.slow_since = earlier.or(Some(asked)).filter(|_| ended - asked >= SLOW);
        let delay = self.slow_since.map(|since| (asked - since).min(LONGEST));
        self.next = Some(ended + delay.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_server_is_asked_less_and_less_until_it_is_quick_again() {
        let (begun, mut backoff, mut seconds) = (Instant::now(), Backoff::default(), Vec::new());
        for second in 0..22 {
            let now = begun + Duration::from_secs(second);
            if backoff.is_due(now, Duration::ZERO) {
                backoff.note(now, now + if second < 15 { SLOW } else { SLOW / 10 });
                seconds.push(second);
            }
        }
        assert_eq!(seconds, [0, 1, 3, 7, 13, 19, 20, 21]);
    }
}
