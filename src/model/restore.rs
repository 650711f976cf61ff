//! A restore that has stopped the cluster, and has started no node yet: the value of `/restore`.

use std::time::Duration;

use pgcm_system::{clock, span::millis};
use serde::{Deserialize, Serialize};

pub const KEY: &str = "/restore";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begun {
    /// Where `pgcm restore stop` ran.
    pub node: String,
    pub since: String,
}

/// `pgcm restore stop` gives up before this.
const STOPS_WITHIN: Duration = Duration::from_secs(15 * 60);

impl Begun {
    /// Whether somebody has started the cluster by hand, if a primary was last `seen` at that time.
    pub fn is_overtaken(&self, seen: &str) -> bool {
        let times = clock::unix_ms_of(&self.since).zip(clock::unix_ms_of(seen));
        times.is_some_and(|(since, seen)| seen > since + millis(STOPS_WITHIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_primary_long_after_the_stop_shows_that_the_restore_is_over() {
        let begun = Begun { node: "pg01".into(), since: "2027-01-01T10:00:00Z".into() };
        let seen = ["", "2027-01-01T09:00:00Z", "2027-01-01T10:02:00Z", "2027-01-01T11:00:00Z"];
        assert_eq!(seen.map(|it| begun.is_overtaken(it)), [false, false, false, true]);
    }
}
