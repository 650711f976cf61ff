//! Judges whether a replay can afford to wait for short queries, and still finish in time. No IO.

use std::time::{Duration, Instant};

use crate::replay::Patience;

/// How long the replay waits for queries between two judgements.
const TRIAL: Duration = Duration::from_secs(5);

pub(crate) struct Pace {
    deadline: Instant,
    /// The arguments of [`Self::allows`] when the current trial began.
    trial: Option<(u64, Duration, Instant)>,
    is_too_slow: bool,
}

impl Pace {
    pub(crate) fn until(deadline: Instant) -> Self {
        Self { deadline, trial: None, is_too_slow: false }
    }

    /// The patience of a replay that has `backlog` bytes left, and that has `waited` for queries so far.
    pub(crate) fn allows(&mut self, backlog: u64, waited: Duration, now: Instant) -> Patience {
        let (before, waited_before, began) = *self.trial.get_or_insert((backlog, waited, now));
        if waited.saturating_sub(waited_before) >= TRIAL {
            // The other half is for the checkpoints.
            let time = self.deadline.saturating_duration_since(now) / 2;
            let gained = u128::from(before.saturating_sub(backlog));
            self.is_too_slow |=
                u128::from(backlog) * (now - began).as_millis() > gained * time.as_millis();
            self.trial = Some((backlog, waited, now));
        }
        if self.is_too_slow && backlog > 0 { Patience::Spent } else { Patience::Each }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::Patience::{Each, Spent};

    /// The replay always waits, has a minute, and has these backlogs at intervals of 5 s.
    fn patience<const N: usize>(backlogs: [u64; N]) -> [Patience; N] {
        let (begun, mut waited) = (Instant::now(), Duration::ZERO);
        let mut pace = Pace::until(begun + Duration::from_secs(60));
        backlogs.map(|backlog| {
            let patience = pace.allows(backlog, waited, begun + waited);
            waited += TRIAL;
            patience
        })
    }

    #[test]
    fn patience_ends_if_the_latest_pace_is_too_slow_and_returns_only_with_no_backlog_left() {
        assert_eq!(patience([500, 400, 300, 200]), [Each; 4]);
        assert_eq!(patience([0, 0, 0]), [Each; 3]);
        assert_eq!(patience([500, 600, 10, 0]), [Each, Spent, Spent, Each]);
        assert_eq!(patience([90_000, 500, 490]), [Each, Each, Spent]);
    }
}
