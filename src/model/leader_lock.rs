//! The lock with which a cluster manager keeps other nodes from being promoted. It expires if the manager is silent on the
//! primary, although Postgres may still accept writes there.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

/// A manager is silent only if it has answered no request for this long. One late answer proves nothing on a busy machine.
pub const MIN_SILENCE: Duration = Duration::from_secs(2);

/// What is needed to tell when the lock can expire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderLock {
    /// Commits are safe for this long after any answer of the manager on the primary, which may have lost its store before.
    pub safe_after_answer_ms: u64,
    /// Maintenance mode: no node is promoted when the lock expires.
    pub is_paused: bool,
    /// Where the manager of each node answers.
    pub urls: BTreeMap<String, String>,
}

impl LeaderLock {
    pub fn safe_after_answer(&self) -> Duration {
        Duration::from_millis(self.safe_after_answer_ms)
    }
}

/// Decides when a primary must accept no more commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockDeadline {
    safe_until: Instant,
    silent_since: Option<Instant>,
}

impl LockDeadline {
    pub fn new(safe_until: Instant) -> Self {
        Self { safe_until, silent_since: None }
    }

    /// How long commits are still safe without another renewal of the lock.
    pub fn remaining(&self, now: Instant) -> Duration {
        self.safe_until.saturating_duration_since(now)
    }

    /// Whether the manager must have been asked by `then`, so that its silence is certain at the deadline.
    pub fn needs_answer(&self, then: Instant) -> bool {
        self.remaining(then) <= MIN_SILENCE
    }

    /// Notes evidence that commits are safe until then.
    pub fn extend(&mut self, safe_until: Instant) {
        self.safe_until = self.safe_until.max(safe_until);
    }

    /// Notes whether the manager has answered a request that was sent at `asked`.
    pub fn note_answer(&mut self, asked: Instant, has_answered: bool) {
        self.silent_since = self.silent_since.or(Some(asked)).filter(|_| !has_answered);
    }

    pub fn silent_since(&self) -> Option<Instant> {
        self.silent_since
    }

    /// Whether the primary must be fenced. A manager that answers does that itself when it loses the lock.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.safe_until && self.silent_since.is_some_and(|since| now >= since + MIN_SILENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_manager_that_is_silent_up_to_the_deadline_loses_its_primary() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut deadline = LockDeadline::new(at(17));
        deadline.note_answer(at(1), false);
        assert!(!deadline.is_over(at(16)) && deadline.is_over(at(17)));
        deadline.note_answer(at(16), true);
        assert!(!deadline.is_over(at(100)), "it answers, for example without its store");
        deadline.note_answer(at(100), false);
        deadline.note_answer(at(101), false);
        assert!(!deadline.is_over(at(101)) && deadline.is_over(at(102)));
        deadline.extend(at(110));
        deadline.extend(at(105));
        assert!(!deadline.is_over(at(109)) && deadline.is_over(at(110)));
    }
}
