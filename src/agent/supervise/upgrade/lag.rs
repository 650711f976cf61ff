//! Whether logical replication keeps up. No IO.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

const WINDOW: Duration = Duration::from_secs(60);
/// The shortest time from which a trend is computed. A subscriber confirms its position only every ten seconds.
const SHORTEST: Duration = Duration::from_secs(15);

/// The lag of logical replication in the last minute, in bytes, oldest first.
#[derive(Debug, Default)]
pub(super) struct Trend(VecDeque<(Instant, u64)>);

impl Trend {
    /// Adds a measurement. Returns by how many bytes a second the lag grows, or 0 if that is not known yet.
    /// Until replication `has_begun`, the lag says nothing about its speed.
    pub(super) fn add(&mut self, now: Instant, lag_bytes: u64, has_begun: bool) -> i64 {
        self.0.retain(|(at, _)| has_begun && now.duration_since(*at) <= WINDOW);
        self.0.push_back((now, lag_bytes));
        let (since, before) = self.0[0];
        let time = now.duration_since(since);
        let change = lag_bytes.cast_signed() - before.cast_signed();
        if time < SHORTEST { 0 } else { change / time.as_secs().cast_signed() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trend_needs_a_while_and_forgets_after_a_minute() {
        let (mut trend, begin) = (Trend::default(), Instant::now());
        let seen = [(0, 0), (5, 5000), (20, 2000), (80, 1400)]
            .map(|(seconds, lag)| trend.add(begin + Duration::from_secs(seconds), lag, true));
        assert_eq!(seen, [0, 0, 100, -10]);
    }

    #[test]
    fn the_backlog_from_before_replication_is_no_growth() {
        let (mut trend, begin) = (Trend::default(), Instant::now());
        let seen = [(0, 0, false), (30, 9000, false), (35, 9000, true), (50, 1000, true)].map(
            |(seconds, lag, has_begun)| {
                trend.add(begin + Duration::from_secs(seconds), lag, has_begun)
            },
        );
        assert_eq!(seen, [0, 0, 0, -400]);
    }
}
