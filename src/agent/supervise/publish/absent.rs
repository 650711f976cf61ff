//! Remembers the standbys that have just stopped streaming.
//!
//! Often such a standby is only connecting again. A failover would be refused until its return is published, so the
//! next polls come early.

use std::collections::BTreeMap;

use crate::model::ClusterView;

/// How many early polls a standby gets to return.
const EARLY_POLLS: u8 = 3;

/// The standbys that have just stopped streaming, each with the number of early polls left to see it return.
#[derive(Debug, Default)]
pub(super) struct Absent(BTreeMap<String, u8>);

impl Absent {
    /// Counts one poll, whatever its result.
    pub(super) fn count_poll(&mut self) {
        self.0.retain(|_, left| {
            *left -= 1;
            *left > 0
        });
    }

    /// Notes which standbys have stopped or resumed streaming between the views `before` and `after` a poll.
    pub(super) fn compare(&mut self, before: &ClusterView, after: &ClusterView) {
        // The standbys of a new primary are not lost. They have yet to find it.
        if before.primary.name == after.primary.name {
            self.0.extend(before.streaming().map(|name| (name.to_owned(), EARLY_POLLS)));
        }
        for name in after.streaming() {
            self.0.remove(name);
        }
    }

    /// Whether a standby has just left, so that the next poll should come early.
    pub(super) fn is_anyone_expected(&self) -> bool {
        !self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use pgcm_postgres::standby::Standby;

    use super::*;
    use crate::agent::proxy::desired::tests::view;

    /// Whether an early poll follows each view after the first. A view is its primary, then its streaming standbys.
    fn early_polls(views: &[&[&str]]) -> Vec<bool> {
        let standby = |name: &&str| Standby {
            name: (*name).to_owned(),
            address: None,
            state: "streaming".to_owned(),
            sync_state: "sync".to_owned(),
            replay_lag_bytes: 0,
        };
        let of = |names: &[&str]| {
            let mut view = view("127.0.0.1");
            view.primary.name = names[0].to_owned();
            view.standbys = names[1..].iter().map(standby).collect();
            view
        };
        let mut absent = Absent::default();
        let poll = |pair: &[&[&str]]| {
            absent.count_poll();
            absent.compare(&of(pair[0]), &of(pair[1]));
            absent.is_anyone_expected()
        };
        views.windows(2).map(poll).collect()
    }

    #[test]
    fn a_standby_is_expected_until_it_returns() {
        assert_eq!(early_polls(&[&["a", "b"], &["a"], &["a"], &["a", "b"]]), [true, true, false]);
    }

    #[test]
    fn a_standby_that_stays_away_gets_three_early_polls() {
        let views: [&[&str]; 6] = [&["a", "b"], &["a"], &["a"], &["a"], &["a"], &["a"]];
        assert_eq!(early_polls(&views), [true, true, true, false, false]);
    }

    #[test]
    fn a_standby_is_missed_although_another_arrives() {
        assert_eq!(early_polls(&[&["a", "b"], &["a", "c"]]), [true]);
    }

    #[test]
    fn a_new_primary_misses_nobody() {
        assert_eq!(early_polls(&[&["a", "b", "c"], &["b"]]), [false]);
    }
}
