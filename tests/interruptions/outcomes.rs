//! The expected exit codes of interrupted failovers. A failover that gave up after each small problem would
//! leave everything in order, but would be useless.

use crate::matrix::{Cell, PREPARE, Place, cells};

/// One line for each kind of interruption, with the exit code at each point. Two codes mean that the result
/// depends on timing. 0 is always accepted: the primary has moved. If the part that was struck comes back, the
/// code is the worst one, because the failover may have needed that part only later.
const OUTCOMES: &str = include_str!("outcomes");

/// # Errors
/// If the failover should have ended with another code.
pub(crate) fn judge(cell: Cell, code: i32) -> Result<(), String> {
    let mut expected = expected(cell)?;
    // Nothing holds the failover when it has the lock. It may get as far as its next call before it is struck.
    if cell.point.place == Place::Locked {
        expected.extend(self::expected(Cell::new(cell.way, PREPARE))?);
    }
    let is_better = cell.way.comes_back() && [3, 4, 6].contains(&code) && code < worst(cell);
    if code == 0 || is_better || expected.contains(&code) {
        return Ok(());
    }
    Err(format!("it ended with {code} instead of {expected:?}; see tests/interruptions/outcomes"))
}

/// The highest exit code that is accepted.
pub(crate) fn worst(cell: Cell) -> i32 {
    expected(cell).unwrap().into_iter().max().expect("a code")
}

fn expected(cell: Cell) -> Result<Vec<i32>, String> {
    let unknown = || format!("tests/interruptions/outcomes does not say how {} ends", cell.name());
    let of_way = |line: &&str| line.split_whitespace().next() == Some(cell.way_name);
    let line = OUTCOMES.lines().find(of_way).ok_or_else(unknown)?;
    let codes = line.split_whitespace().find_map(|word| {
        let (point, codes) = word.split_once('=')?;
        (point == cell.point.name).then_some(codes)
    });
    let codes = codes.ok_or_else(unknown)?;
    codes.split('/').map(|code| code.parse().map_err(|_| unknown())).collect()
}

#[test]
fn the_end_of_every_interruption_is_known() {
    for cell in cells("") {
        assert!(!expected(cell).unwrap().is_empty(), "{}", cell.name());
    }
}
