//! All interruptions. `PGCM_CELLS="kill@moving freeze"` selects some.
//!
//! With `BROKEN`, `PGCM_BINARY` is a program that lacks a guard. The test then passes only if every selected
//! interruption fails with the words in the patch.

use pgcm_testing::goal;

use crate::{lanes, matrix};

#[test]
fn any_interruption_leaves_clients_served_and_nothing_behind() {
    let words = std::env::var("PGCM_CELLS").unwrap_or_default();
    let cells = matrix::cells(&words);
    assert!(!cells.is_empty(), "no interruption is called any of: {words}");
    let results = lanes::run(&cells);
    for (cell, timing) in &results.timings {
        goal(&format!("{}: {}", cell.name(), timing.what), timing.took, timing.goal);
    }
    let Some(broken) = std::env::var("BROKEN").ok().filter(|broken| !broken.is_empty()) else {
        return results.assert_passed();
    };
    // Any other failure proves nothing, for example a program that does not start.
    let words = shown_as(&broken);
    for cell in cells {
        let failure = results.failures.iter().find(|failure| failure.cell == cell);
        assert!(
            failure.is_some_and(|failure| failure.cause.contains(&words)),
            "{} does not show the patch {broken} as `{words}`: {}",
            cell.name(),
            failure.map_or("it passes".to_owned(), |it| format!("{}\n{}", it.cause, it.logs)),
        );
    }
}

/// What an interruption reports if pgcm lacks that guard.
fn shown_as(broken: &str) -> String {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/interruptions/broken");
    let patch = std::fs::read_to_string(format!("{root}/{broken}.patch")).unwrap();
    let words = patch.lines().find_map(|line| line.strip_prefix("Shown as: "));
    words.expect("a line `Shown as: …`").to_owned()
}
