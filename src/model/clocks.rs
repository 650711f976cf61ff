//! Compares the clocks of several machines, using the times in their answers.

use std::{fmt, time::Duration};

use crate::model::{Check, Finding};

/// A larger difference makes logs and times misleading.
pub const NOTABLE: Duration = Duration::from_secs(1);

/// How far another machine's clock is ahead of the local clock, in milliseconds. The true value is between these two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ahead {
    pub least: i64,
    pub most: i64,
}

/// The four times of one request, in milliseconds since 1970.
#[derive(Debug, Clone, Copy)]
pub struct Exchange {
    /// By the local clock.
    pub asked: u64,
    /// By the other machine's clock.
    pub received: u64,
    /// By the other machine's clock.
    pub answered: u64,
    /// By the local clock.
    pub heard: u64,
}

impl Ahead {
    /// `None` if the agent does not send its time.
    ///
    /// The request was received after it was sent, and the answer was received after it was sent. So the difference is
    /// between these bounds, however long each of them took. A slow network makes the range wider, but never makes a
    /// correct clock look wrong.
    pub fn of(exchange: Exchange) -> Option<Self> {
        let Exchange { asked, received, answered, heard } = exchange;
        if received == 0 || answered == 0 {
            return None;
        }
        let since = |later: u64, earlier: u64| later.wrapping_sub(earlier).cast_signed();
        Some(Self { least: since(answered, heard), most: since(received, asked) })
    }
}

/// Two machines whose clocks differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Apart {
    pub ahead: String,
    pub behind: String,
    /// The clocks differ by at least this much.
    pub by: Duration,
}

impl fmt::Display for Apart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ahead, behind, by } = self;
        write!(
            f,
            "the clock of {ahead} is {:.1} s ahead of the clock of {behind}",
            by.as_secs_f64()
        )
    }
}

/// The two machines with the largest difference; `None` if all clocks may agree.
pub fn furthest_apart<'a>(clocks: impl IntoIterator<Item = (&'a str, Ahead)>) -> Option<Apart> {
    let clocks: Vec<(&str, Ahead)> = clocks.into_iter().collect();
    let (ahead, fast) = clocks.iter().max_by_key(|(_, clock)| clock.least)?;
    let (behind, slow) = clocks.iter().min_by_key(|(_, clock)| clock.most)?;
    let by = u64::try_from(fast.least.saturating_sub(slow.most)).ok().filter(|by| *by > 0)?;
    let (ahead, behind) = ((*ahead).to_owned(), (*behind).to_owned());
    Some(Apart { ahead, behind, by: Duration::from_millis(by) })
}

/// A warning if clocks differ by more than [`NOTABLE`].
pub fn notable(apart: Option<&Apart>) -> Option<Finding> {
    let words =
        format!("{}: logs and times are misleading", apart.filter(|apart| apart.by > NOTABLE)?);
    let remedy = "check the time synchronization on both (timedatectl, chronyc tracking)";
    Some(Check::Clocks.warn(words, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The request is sent at 1 000 000. `there`, `work` and `back` are durations.
    fn clock(ahead: i64, there: u64, work: u64, back: u64) -> Ahead {
        let by_theirs = |at: u64| at.checked_add_signed(ahead).expect("in range");
        let received = 1_000_000 + there;
        let exchange = Exchange {
            asked: 1_000_000,
            received: by_theirs(received),
            answered: by_theirs(received + work),
            heard: received + work + back,
        };
        Ahead::of(exchange).expect("it tells the time")
    }

    #[test]
    fn neither_a_slow_network_nor_a_slow_agent_makes_a_clock_wrong() {
        for slow in [clock(0, 3_000, 0, 1), clock(0, 1, 0, 3_000), clock(0, 1, 3_000, 1)] {
            assert_eq!(furthest_apart([("pg01", slow), ("pg02", clock(0, 1, 5, 1))]), None);
        }
    }

    #[test]
    fn the_two_that_are_furthest_apart_are_named_with_what_is_certain() {
        let clocks = [
            ("pg01", clock(-500, 2, 100, 3)),
            ("pg02", clock(61_000, 1, 5, 4)),
            ("app", clock(0, 1, 1, 1)),
        ];
        let apart = furthest_apart(clocks).expect("apart");
        let by = Duration::from_millis(61_500 - 4 - 2);
        assert_eq!(apart, Apart { ahead: "pg02".to_owned(), behind: "pg01".to_owned(), by });
        assert_eq!(notable(Some(&apart)).expect("notable").check, Check::Clocks);
        let little = Apart { by: NOTABLE, ..apart };
        assert_eq!(notable(Some(&little)), None);
    }

    #[test]
    fn an_agent_that_does_not_tell_the_time_is_no_clock() {
        let exchange = Exchange { asked: 5, received: 0, answered: 0, heard: 7 };
        assert_eq!(Ahead::of(exchange), None);
        assert_eq!(furthest_apart([]), None);
    }
}
