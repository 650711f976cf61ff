//! Tests of what the agent does only if a server answers within a fixed, short time.
//!
//! While clients wait, the agent gives some answers a fraction of a second, and then takes a slower way that is safe too.
//! A busy machine can miss such a window. That shows nothing about the agent, so the test begins again.

use super::action::Ended;

const ATTEMPTS: u32 = 10;

/// Which window was missed.
pub(crate) struct Missed(pub(crate) &'static str);

/// Repeats `test` until it misses no window. A failed assertion is never repeated.
#[track_caller]
pub(crate) fn until_in_time(mut test: impl FnMut() -> Result<(), Missed>) {
    let mut missed = Vec::new();
    for _ in 0..ATTEMPTS {
        let Err(Missed(window)) = test() else { return };
        println!("the test begins again: {window}");
        missed.push(window);
    }
    panic!("all {ATTEMPTS} attempts missed a window: {missed:?}");
}

impl Ended {
    /// A `demote` gives the primary 3 s to list the receivers of its WAL.
    pub(crate) fn listed_in_time(&self) -> Result<(), Missed> {
        let is_late =
            |line: &str| line.contains("agent.demote.unlisted") && line.contains(" within ");
        if self.stderr.lines().any(is_late) {
            return Err(Missed("the primary listed its receivers too late"));
        }
        Ok(())
    }

    /// Once one candidate has all WAL, a `demote` gives the other one 200 ms to say the same.
    #[track_caller]
    pub(crate) fn proved_both_in_time(&self) -> Result<(), Missed> {
        self.logged("agent.demote.proven").never_logged("agent.demote.unproven");
        if self.stderr.matches("agent.demote.proven").count() < 2 {
            return Err(Missed("the second candidate answered too late"));
        }
        Ok(())
    }
}
