//! Pacemaker's scores, and what several of them amount to.

/// Pacemaker reads this score as infinite.
pub const INFINITY: i64 = 1_000_000;
/// The promotion score of a primary after its first monitor. `ocf:heartbeat:pgsql` sets the same.
pub const PRIMARY: i32 = 1000;

/// The score that the resource `agent` gives its primary, if that is known. PAF gives [`PRIMARY`] to its best standby.
pub(crate) fn of_primary(agent: &str) -> Option<i64> {
    match agent.rsplit(':').next()? {
        "pgsql" => Some(PRIMARY.into()),
        "pgsqlms" => Some((PRIMARY + 1).into()),
        _ => None,
    }
}

/// Reads a score. `None` if it is neither a number nor infinite.
pub fn parse(text: &str) -> Option<i64> {
    match text {
        "INFINITY" | "+INFINITY" => Some(INFINITY),
        "-INFINITY" => Some(-INFINITY),
        number => number.parse().ok().map(|score: i64| score.clamp(-INFINITY, INFINITY)),
    }
}

/// Adds two scores for the same node. Minus infinity wins over everything, and infinity over finite scores.
pub fn add(one: i64, other: i64) -> i64 {
    let (low, high) = (one.min(other), one.max(other));
    if low <= -INFINITY {
        -INFINITY
    } else if high >= INFINITY {
        INFINITY
    } else {
        (low + high).clamp(-INFINITY, INFINITY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn infinite_scores_absorb_finite_ones_and_a_ban_wins() {
        for (one, other, sum) in [
            (10, -3, 7),
            (INFINITY, -INFINITY, -INFINITY),
            (INFINITY, -10, INFINITY),
            (-INFINITY, 500, -INFINITY),
            (600_000, 600_000, INFINITY),
        ] {
            assert_eq!((add(one, other), add(other, one)), (sum, sum), "{one} and {other}");
        }
    }

    #[test]
    fn words_and_numbers_are_read() {
        for (text, score) in [
            ("INFINITY", Some(INFINITY)),
            ("+INFINITY", Some(INFINITY)),
            ("-INFINITY", Some(-INFINITY)),
            ("-2000000", Some(-INFINITY)),
            ("+50", Some(50)),
            ("many", None),
        ] {
            assert_eq!(parse(text), score, "{text}");
        }
    }
}
