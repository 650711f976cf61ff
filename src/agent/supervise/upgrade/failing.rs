//! Whether the subscription of one database keeps failing. Its worker exists for a moment before each error, so one look
//! does not tell. No IO.

use std::time::Duration;

use pgcm_postgres::upgrade::link::Subscription;
use tokio::time::Instant;

/// Postgres starts a worker within `wal_retrieve_retry_interval`, which is 5 s by default.
const PATIENCE: Duration = Duration::from_secs(10);

/// What has been seen of one subscription.
#[derive(Debug)]
pub(super) struct Failing {
    last: Subscription,
    /// Since when its worker has been the same one, and has done the same: nothing, applying, or waiting for a lock.
    since: Instant,
    /// How many workers have ended since the last commit. One ends also if the publisher restarts.
    ends_in_place: u32,
    is_failing: bool,
}

impl Failing {
    pub(super) fn new(now: Instant, first: &Subscription) -> Self {
        Self { last: first.clone(), since: now, ends_in_place: 0, is_failing: false }
    }

    /// Adds a look. Returns whether the subscription has failed, and has not got further since.
    pub(super) fn add(&mut self, now: Instant, seen: &Subscription) -> bool {
        let last = std::mem::replace(&mut self.last, seen.clone());
        let doing = |it: &Subscription| (it.is_enabled, it.worker, it.is_applying, it.blocker);
        if doing(&last) != doing(seen) {
            self.since = now;
        }
        let has_lasted = now.duration_since(self.since) >= PATIENCE;
        // Postgres counts no error before version 15, and never one of the severity FATAL.
        let has_ended = last.worker.is_some() && seen.worker != last.worker;
        self.ends_in_place = if seen.position == last.position {
            self.ends_in_place + u32::from(has_ended)
        } else {
            0
        };
        let has_failed = seen.errors > last.errors
            || (has_ended && (seen.errors.is_none() || self.ends_in_place > 1));
        if !seen.is_enabled {
            self.is_failing = false;
        } else if has_failed || (has_lasted && (seen.worker.is_none() || seen.blocker.is_some())) {
            self.is_failing = true;
        } else if seen.position != last.position || (has_lasted && !seen.is_applying) {
            self.is_failing = false;
        }
        self.is_failing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each look has its second, the worker, the count of errors, and the position.
    fn verdicts<const N: usize>(looks: [(u64, Option<u32>, Option<u64>, &str); N]) -> [bool; N] {
        let (begin, mut failing) = (Instant::now(), None);
        looks.map(|(second, worker, errors, position)| {
            let seen = Subscription {
                is_enabled: true,
                worker,
                errors,
                position: position.into(),
                ..Subscription::default()
            };
            let now = begin + Duration::from_secs(second);
            failing.get_or_insert_with(|| Failing::new(now, &seen)).add(now, &seen)
        })
    }

    #[test]
    fn a_new_worker_proves_nothing_until_it_has_applied_a_commit() {
        for [none, one] in [[Some(4), Some(5)], [None, None]] {
            let looks = [
                (0, Some(1), none, "a"),
                (1, None, one, "b"),
                (6, Some(2), one, "b"),
                (7, Some(2), one, "c"),
            ];
            assert_eq!(verdicts(looks), [false, true, true, false]);
        }
    }

    #[test]
    fn workers_that_end_without_a_counted_error_fail_from_the_second_on() {
        let looks = [Some(1), None, Some(2), None].map(|worker| (0, worker, Some(0), "a"));
        assert_eq!(verdicts(looks), [false, false, false, true]);
    }

    #[test]
    fn time_decides_about_a_worker_that_never_comes_or_has_nothing_to_do() {
        let looks = [(0, None), (9, None), (10, None), (11, Some(1)), (21, Some(1))];
        let looks = looks.map(|(second, worker)| (second, worker, Some(0), "a"));
        assert_eq!(verdicts(looks), [false, false, true, true, false]);
    }
}
