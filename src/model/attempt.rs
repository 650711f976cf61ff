//! A failover attempt: the value of the lock key `/failover`.

use serde::{Deserialize, Serialize};

use crate::model::format::{Format, Since};

/// Key of the lock, below the namespace.
pub const LOCK: &str = "/failover";

/// Purpose of an attempt that moves the primary.
pub const FAILOVER: &str = "failover";

/// Work in which agents take part. Each of them must be able to follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Failover,
}

impl Since for Operation {
    fn since(&self) -> Format {
        match self {
            // Agents of the first format have no certificates.
            Self::Failover => Format::TWO,
        }
    }
}

/// Who holds the failover lock, and why. The key's create revision is the fencing token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Unique name of the attempt.
    pub id: String,
    /// Host and process that run the attempt.
    pub holder: String,
    /// `failover`, or the command that `with-lock` runs.
    pub purpose: String,
    /// When it began, RFC 3339 in UTC.
    pub started_at: String,
    /// The step that runs now.
    pub step: String,
    /// Unix time in milliseconds by which every pause of this attempt has expired; 0 before the pause.
    pub pause_deadline_unix_ms: u64,
}

/// What an agent must do with its clients during a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Nothing: no client is paused yet.
    Before,
    /// Keep them paused: no client may reach the old primary.
    Moving,
    /// Resume them: all agents that the failover knows have resumed.
    Resuming,
}

/// The steps that this pgcm knows: their phase, and whether clients wait.
///
/// An agent of format 2 takes every other step for [`Phase::Before`]. So a new step between `migrate` and `unmigrate`
/// raises the format of its [`Operation`].
const STEPS: [(&str, Phase, bool); 9] = [
    ("checks", Phase::Before, false),
    ("lock", Phase::Before, false),
    ("prepare", Phase::Before, false),
    ("pause", Phase::Before, true),
    ("migrate", Phase::Moving, true),
    ("follow", Phase::Moving, true),
    ("resume", Phase::Resuming, true),
    ("unmigrate", Phase::Resuming, false),
    ("verify", Phase::Resuming, false),
];

impl Attempt {
    /// The phase, and whether clients wait.
    ///
    /// In a step of a newer pgcm, clients stay paused once a pause has begun. Its deadline limits that.
    fn state(&self) -> (Phase, bool) {
        match STEPS.iter().find(|(name, ..)| *name == self.step) {
            Some(&(_, phase, holds)) => (phase, holds),
            None if self.has_paused() => (Phase::Moving, true),
            None => (Phase::Before, false),
        }
    }

    fn has_paused(&self) -> bool {
        self.pause_deadline_unix_ms > 0
    }

    /// The phase of a failover, from its current step.
    pub fn phase(&self) -> Phase {
        self.state().0
    }

    /// Whether clients wait, as far as the lock shows it.
    pub fn holds_clients(&self) -> bool {
        self.state().1
    }

    /// Whether agents take part: it is a failover, or an operation of a newer pgcm that has paused clients.
    pub fn concerns_clients(&self) -> bool {
        self.purpose == FAILOVER || self.has_paused()
    }

    /// Whether a new primary may be the result of this attempt. The attempt then writes the history entry
    /// itself.
    pub fn moves_the_primary(&self) -> bool {
        self.purpose == FAILOVER && self.phase() != Phase::Before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::failover::steps;

    #[test]
    fn every_step_of_a_failover_has_a_phase() {
        assert_eq!(Vec::from_iter(steps::names()), STEPS.map(|(name, ..)| name));
    }

    #[test]
    fn an_unknown_step_holds_clients_once_a_pause_has_begun() {
        for (purpose, step, pause_deadline_unix_ms, expected) in [
            (FAILOVER, "warm-up", 0, (true, Phase::Before, false)),
            (FAILOVER, "warm-up", 9, (true, Phase::Moving, true)),
            (FAILOVER, "verify", 9, (true, Phase::Resuming, false)),
            ("upgrade", "link", 9, (true, Phase::Moving, true)),
            ("with-lock: sleep", "running", 0, (false, Phase::Before, false)),
        ] {
            let attempt = Attempt {
                id: String::new(),
                holder: String::new(),
                purpose: purpose.to_owned(),
                started_at: String::new(),
                step: step.to_owned(),
                pause_deadline_unix_ms,
            };
            let found = (attempt.concerns_clients(), attempt.phase(), attempt.holds_clients());
            assert_eq!(found, expected, "{attempt:?}");
        }
    }
}
