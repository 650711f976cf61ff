//! Predicts for how long clients would wait in a planned failover. No IO.
//!
//! The constants are estimates for a typical server. Machines differ much, so the earlier moves of a cluster correct the parts
//! that depend on them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::change::{Change, Entry, Kind};

/// What the cluster manager, Postgres and pgcm compute in one move.
const MOVE_MS: f64 = 500.0;
/// The round trips of a move that follow one another, with a login and the first commit.
const ROUND_TRIPS: f64 = 50.0;
/// What one pool adds: its sessions end, and it logs in again. All pools share the processors of the two primaries.
const LOGIN_MS: f64 = 16.0;
/// What one database adds, also an unused one: a promotion searches its directory for unlogged tables, and flushes it.
const DATABASE_MS: f64 = 1.5;
/// The shutdown writes what has become dirty in about this time after the last checkpoint, and the target replays it.
const DIRTY_SECONDS: f64 = 0.5;
const WRITTEN_BYTES_PER_MS: f64 = 100_000.0;
/// Each checkpoint visits every buffer, and the exit of Postgres frees them.
const BUFFER_BYTES_PER_MS: f64 = 20_000_000.0;
/// How many earlier moves correct the result.
const EARLIER: usize = 5;
/// The least correction. A wait below it had fewer round trips or less idle time than predicted.
const LEAST_RATIO: f64 = 0.25;

/// What one agent adds to the wait. Each fills in what it knows, and an older one nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Costs {
    /// The pools that have clients.
    pub pools: u64,
    pub dirty_bytes_per_second: u64,
    /// `shared_buffers` of the primary.
    pub buffer_bytes: u64,
    /// The databases of the primary.
    pub databases: u64,
    /// For how long the cluster manager would do nothing, and why.
    pub idle_ms: u64,
    pub idle_reason: String,
}

/// The predicted longest wait of a client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prediction {
    pub wait_ms: u64,
    /// The largest one first.
    pub parts: Vec<Part>,
    /// How many earlier moves have corrected it.
    pub earlier_moves: usize,
    /// The parts that depend on the machines, before that correction. Later predictions compare it with the real wait.
    pub work_ms: u64,
    /// The parts that do not: round trips, and what the cluster manager sleeps.
    pub fixed_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// `move`, `network`, `logins`, `databases`, `checkpoint` or `idle`.
    pub name: String,
    /// The same for people.
    pub what: String,
    pub ms: u64,
}

impl Prediction {
    /// The prediction from the `costs` of all agents, the `round_trip` between machines, and the `history`, newest first.
    pub fn new(costs: &[&Costs], round_trip: Duration, history: &[Entry]) -> Self {
        let sum = |of: fn(&Costs) -> u64| costs.iter().map(|it| of(it) as f64).sum::<f64>();
        let (pools, dirty) = (sum(|it| it.pools), sum(|it| it.dirty_bytes_per_second));
        let databases = sum(|it| it.databases);
        let round_trip_ms = round_trip.as_secs_f64() * 1_000.0;
        let checkpoint_ms = dirty * DIRTY_SECONDS / WRITTEN_BYTES_PER_MS
            + sum(|it| it.buffer_bytes) / BUFFER_BYTES_PER_MS;
        let work = [
            ("move", "the work of the cluster manager and Postgres".to_owned(), MOVE_MS),
            ("logins", format!("the logins of the pools ({pools})"), LOGIN_MS * pools),
            (
                "databases",
                format!("the files of the databases ({databases})"),
                DATABASE_MS * databases,
            ),
            (
                "checkpoint",
                format!("the shutdown, at {:.0} MB of dirty pages a second", dirty / 1e6),
                checkpoint_ms,
            ),
        ];
        let work_ms = work.iter().map(|it| it.2).sum::<f64>() as u64;
        let ratios = history.iter().filter_map(|it| ratio(&it.change)).take(EARLIER);
        let mut ratios = Vec::from_iter(ratios);
        ratios.sort_by(f64::total_cmp);
        let correction = ratios.get(ratios.len().saturating_sub(1) / 2).copied().unwrap_or(1.0);
        let part = |(name, what, ms): (&str, String, f64)| Part {
            name: name.to_owned(),
            what,
            ms: ms as u64,
        };
        let network = format!("round trips of {round_trip_ms:.1} ms");
        let mut parts = vec![part(("network", network, ROUND_TRIPS * round_trip_ms))];
        let idle = costs.iter().find(|it| it.idle_ms > 0);
        parts.extend(idle.map(|it| part(("idle", it.idle_reason.clone(), it.idle_ms as f64))));
        let sum = |parts: &[Part]| parts.iter().fold(0, |sum, it| it.ms.saturating_add(sum));
        let fixed_ms = sum(&parts);
        parts.extend(work.map(|(name, what, ms)| part((name, what, ms * correction))));
        parts.retain(|it| it.ms > 0);
        parts.sort_by_key(|it| std::cmp::Reverse(it.ms));
        Self { wait_ms: sum(&parts), parts, earlier_moves: ratios.len(), work_ms, fixed_ms }
    }
}

/// How much longer than its uncorrected prediction the work of a completed move took.
fn ratio(change: &Change) -> Option<f64> {
    let is_done = change.kind == Kind::Planned && change.outcome == "done";
    let predicted = change.prediction.as_ref().filter(|it| is_done && it.work_ms > 0)?;
    let worked_ms = change.clients_waited_ms?.saturating_sub(predicted.fixed_ms);
    Some(LEAST_RATIO.max(worked_ms as f64 / predicted.work_ms as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn largest(costs: Costs, round_trip_ms: u64) -> String {
        let prediction = Prediction::new(&[&costs], Duration::from_millis(round_trip_ms), &[]);
        prediction.parts[0].name.clone()
    }

    #[test]
    fn the_largest_part_is_the_one_in_which_a_cluster_stands_out() {
        let usual = Costs { pools: 3, buffer_bytes: 1 << 30, ..Costs::default() };
        assert_eq!(largest(usual.clone(), 1), "move");
        assert_eq!(largest(usual.clone(), 20), "network");
        assert_eq!(largest(Costs { pools: 400, ..usual.clone() }, 1), "logins");
        assert_eq!(largest(Costs { databases: 1_000, ..usual.clone() }, 1), "databases");
        assert_eq!(
            largest(Costs { dirty_bytes_per_second: 200 << 20, ..usual.clone() }, 1),
            "checkpoint"
        );
        assert_eq!(largest(Costs { idle_ms: 2_000, ..usual }, 1), "idle");
    }

    #[test]
    fn earlier_moves_correct_the_work_but_not_the_network_or_the_idle_time_and_one_outlier_does_not_count()
     {
        let round_trip = Duration::from_secs_f64(1.0 / ROUND_TRIPS);
        let costs = Costs { idle_ms: 1_000, ..Costs::default() };
        let first = Prediction::new(&[&costs], round_trip, &[]);
        assert_eq!((first.wait_ms, first.earlier_moves), (2_500, 0));
        let past = |(outcome, waited_ms): (&str, u64)| {
            let (kind, outcome, prediction) =
                (Kind::Planned, outcome.to_owned(), Some(first.clone()));
            let change = Change {
                kind,
                outcome,
                prediction,
                clients_waited_ms: Some(waited_ms),
                ..Change::default()
            };
            Entry { key: String::new(), change }
        };
        let history =
            [("done", 9_000), ("put_back", 25_000), ("done", 3_200), ("done", 3_200)].map(past);
        let next = Prediction::new(&[&costs], round_trip, &history);
        assert_eq!((next.wait_ms, next.earlier_moves, next.work_ms), (3_200, 3, 500));
        assert_eq!(Vec::from_iter(next.parts.iter().map(|it| it.ms)), [1_200, 1_000, 1_000]);
    }
}
