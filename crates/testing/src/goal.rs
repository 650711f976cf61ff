//! Limits on speed. They never fail a test, because a busy machine misses them.

use std::time::Duration;

/// Records that `what` took `took`, and should take less than `limit` on an idle machine.
///
/// `make bench` runs the tests of each module that calls this, and prints which goals were kept.
pub fn goal(what: &str, took: Duration, limit: Duration) {
    // `tests/runner/goals.py` reads this line.
    println!("goal: {} {} {what}", took.as_millis(), limit.as_millis());
}
