//! The tables of all rows, with their goals. No IO.

use std::fmt;

use crate::{
    production::{Run, profile::PARTS},
    statistics::{median, worst},
};

pub(super) const ROWS: [&str; 7] =
    ["playground", "lan", "rtt_2", "rtt_20", "tenants", "cache", "busy"];

/// The name of a row, and the runs of all builds.
type Row = (&'static str, Vec<Run>);

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = Vec::from_iter(self.profile.parts.iter().map(|it| format!("{it:.0}")));
        write!(
            f,
            "{} waits {:.0} ms ({}), floor {:.0}, reported {}, predicted {}, 90 % after {}, misses {}, {} lost, {} errors {}",
            self.build,
            self.longest_wait_ms,
            parts.join(" + "),
            self.profile.floor_ms,
            number(self.reported_ms),
            number(self.predicted_ms),
            number(self.recovery_ms),
            number(self.misses),
            self.lost,
            self.errors.len(),
            self.errors.first().map_or("", String::as_str)
        )
    }
}

impl Run {
    /// Whether pgcm has reported the wait of the clients within 20 % or 50 ms.
    fn is_reported(&self) -> bool {
        let margin = (self.longest_wait_ms / 5.0).max(50.0);
        self.reported_ms.is_some_and(|it| (it - self.longest_wait_ms).abs() <= margin)
    }

    /// Whether pgcm has predicted it within a factor of two.
    fn is_predicted(&self) -> bool {
        self.predicted_ms.is_some_and(|it| (0.5..=2.0).contains(&(it / self.longest_wait_ms)))
    }
}

fn number(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |it| format!("{it:.0}"))
}

fn of_build<'a>(rows: &'a [Row], row: &str, build: &str) -> Vec<&'a Run> {
    let runs = rows.iter().filter(|it| it.0 == row).flat_map(|it| &it.1);
    runs.filter(|it| it.build == build).collect()
}

/// The median of a `value`. `None` if no run has one.
fn middle(runs: &[&Run], value: impl Fn(&Run) -> Option<f64>) -> Option<f64> {
    let values = Vec::from_iter(runs.iter().filter_map(|it| value(it)));
    (!values.is_empty()).then(|| median(values))
}

/// The longest wait that `row` should have. `None` without a goal, or without the row that it depends on.
fn goal(rows: &[Row], row: &str) -> Option<f64> {
    let wait = |row, build| middle(&of_build(rows, row, build), |it| Some(it.longest_wait_ms));
    match row {
        "playground" => Some(wait("playground", "old")? / 2.0),
        "rtt_2" => Some(wait("lan", "new")? + 20.0 * 2.0),
        "rtt_20" => Some(wait("lan", "new")? + 20.0 * 20.0),
        "tenants" => Some(wait("playground", "new")? * 3.0),
        "busy" => Some(wait("playground", "new")? * 1.5),
        _ => None,
    }
}

/// Both tables in Markdown, and a line for each goal.
pub(super) fn lines(rows: &[Row]) -> Vec<String> {
    let mut waits = vec![
        "| row | build | wait (worst) | goal | floor | 90 % after | misses | errors | lost | reported | predicted |".to_owned(),
    ];
    let (mut profiles, mut goals) =
        (vec![format!("| row | build | {} |", PARTS.join(" | "))], Vec::new());
    for (row, build) in rows.iter().flat_map(|it| [(it.0, "new"), (it.0, "old")]) {
        let runs = of_build(rows, row, build);
        let Some(wait) = middle(&runs, |it| Some(it.longest_wait_ms)) else { continue };
        let goal = goal(rows, row).filter(|_| build == "new");
        let share = |is: fn(&Run) -> bool| {
            format!("{} of {}", runs.iter().filter(|it| is(it)).count(), runs.len())
        };
        let cells = [
            format!("{wait:.0} ({:.0})", worst(runs.iter().map(|it| it.longest_wait_ms))),
            number(goal),
            number(middle(&runs, |it| Some(it.profile.floor_ms))),
            number(middle(&runs, |it| it.recovery_ms.or(Some(f64::INFINITY)))),
            number(middle(&runs, |it| it.misses)),
            runs.iter().map(|it| it.errors.len()).sum::<usize>().to_string(),
            runs.iter().map(|it| it.lost).sum::<usize>().to_string(),
            share(Run::is_reported),
            share(Run::is_predicted),
        ];
        waits.push(format!("| {row} | {build} | {} |", cells.join(" | ")));
        let parts =
            (0..PARTS.len()).map(|part| number(middle(&runs, |it| Some(it.profile.parts[part]))));
        profiles.push(format!("| {row} | {build} | {} |", Vec::from_iter(parts).join(" | ")));
        goals.extend(goal.map(|goal| {
            format!("goal: {wait:.0} {goal:.0} {row}: the median of the longest wait")
        }));
    }
    [waits, profiles, goals].join(&String::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::production::profile::Profile;

    fn run(build: &str, longest_wait_ms: f64) -> Run {
        let profile = Profile { parts: vec![1.0; PARTS.len()], ..Profile::default() };
        Run { build: build.to_owned(), longest_wait_ms, profile, ..Run::default() }
    }

    #[test]
    fn each_goal_follows_from_the_row_that_it_is_compared_with() {
        let rows = [
            ("playground", vec![run("new", 300.0), run("old", 500.0)]),
            ("rtt_20", vec![run("new", 900.0)]),
            ("tenants", vec![run("new", 800.0)]),
        ];
        let goals = Vec::from_iter(lines(&rows).into_iter().filter(|it| it.starts_with("goal")));
        let expected = ["goal: 300 250 playground", "goal: 800 900 tenants"];
        assert_eq!(goals, expected.map(|it| format!("{it}: the median of the longest wait")));
    }
}
