//! Records who holds a pause, and until when. The current time is an argument.

use std::time::{Duration, Instant};

/// The failover attempt that asks for a pause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// Name of the failover attempt.
    pub attempt: String,
    /// Its fencing token.
    pub token: i64,
}

/// The pause belongs to another attempt that is still valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("paused on behalf of attempt {attempt}")]
pub struct Taken {
    pub attempt: String,
}

/// Why a pause was not begun.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotBegun {
    #[error(transparent)]
    Taken(#[from] Taken),
    /// The attempt has already asked to resume, so nobody would end a new pause.
    #[error("attempt {attempt} has already asked to resume")]
    Ended { attempt: String },
}

/// Identifies one expiry timer. It fires only while its own pause is the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timer(u64);

/// What the timer's task must do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// The pause was resumed or taken over. The timer ends.
    Obsolete,
    /// Not yet. Ask again after this long.
    Wait(Duration),
    /// Resume now.
    Now,
}

/// Records the one pause that an agent can hold.
///
/// A pause is recorded before PAUSE is sent. It is removed only after a check has shown that traffic flows.
/// So whenever a pause is recorded, a timer is running that will end it.
#[derive(Debug, Default)]
pub struct PauseBook {
    armed: u64,
    hold: Option<ActivePause>,
    /// The attempt that asked to resume last. Its own pause request may still arrive.
    ended: Option<Claim>,
    /// The last try that was given up. Its requests may still arrive too.
    given_up: Option<(Claim, u32)>,
}

#[derive(Debug)]
struct ActivePause {
    /// None: a pause without an owner, found at start or left by a failure.
    claim: Option<Claim>,
    deadline: Instant,
    timer: Timer,
    /// Set for a pause that was found at start. Another agent may have asked PgBouncer for that pause, and
    /// may have ended it since. The value is the newest failover for which its expiry was postponed, at first
    /// its own.
    adopted: Option<i64>,
}

impl PauseBook {
    /// Records a pause for `claim` that expires `expiry` after `now`.
    ///
    /// If the same attempt repeats its request, the deadline never becomes later. A newer lock holder takes
    /// over the pause of an older one.
    ///
    /// # Errors
    /// [`NotBegun::Ended`] if `claim` has already asked to resume, and the errors of [`Self::check`].
    pub fn begin(
        &mut self,
        claim: &Claim,
        now: Instant,
        expiry: Duration,
    ) -> Result<Timer, NotBegun> {
        if self.ended.as_ref() == Some(claim) {
            return Err(NotBegun::Ended { attempt: claim.attempt.clone() });
        }
        self.check(claim, now)?;
        let asked = now + expiry;
        let deadline = match &self.hold {
            Some(hold) if hold.claim.as_ref() == Some(claim) => hold.deadline.min(asked),
            _ => asked,
        };
        Ok(self.enter(Some(claim.clone()), deadline, None))
    }

    /// Records a pause that was found at start, or whose resume failed. It expires at `deadline`.
    pub fn adopt(&mut self, claim: Option<Claim>, deadline: Instant) -> Timer {
        let own = claim.as_ref().map(|claim| claim.token);
        self.enter(claim, deadline, own)
    }

    /// Whether `claim` may pause or resume now.
    ///
    /// # Errors
    /// [`Taken`] if another attempt with the same or a higher token holds the pause, and its deadline has not
    /// passed.
    pub fn check(&self, claim: &Claim, now: Instant) -> Result<(), Taken> {
        let held = self.hold.as_ref().filter(|hold| now < hold.deadline);
        match held.and_then(|hold| hold.claim.as_ref()) {
            Some(owner) if owner.attempt != claim.attempt && owner.token >= claim.token => {
                Err(Taken { attempt: owner.attempt.clone() })
            }
            _ => Ok(()),
        }
    }

    /// Records that `claim` asked to resume. No pause of it begins after that.
    pub fn end(&mut self, claim: &Claim) {
        self.ended = Some(claim.clone());
    }

    /// Records that `claim` has given up its tries up to `round`. Later ones may begin.
    pub fn end_try(&mut self, claim: &Claim, round: u32) {
        if !self.is_over(claim, round) {
            self.given_up = Some((claim.clone(), round));
        }
    }

    /// Whether this try of `claim` must not hold clients any more. Round 0 is the last one.
    pub fn is_over(&self, claim: &Claim, round: u32) -> bool {
        let given_up = self.given_up.as_ref().filter(|(of, _)| of == claim);
        self.ended.as_ref() == Some(claim)
            || given_up.is_some_and(|(_, last)| (1..=*last).contains(&round))
    }

    /// Removes the pause, whoever held it, and makes its timer obsolete. Call this only after a check has
    /// shown that traffic flows.
    pub fn release(&mut self) {
        self.hold = None;
    }

    /// Returns what the task of `timer` must do at `now`.
    pub fn due(&self, timer: Timer, now: Instant) -> Due {
        match &self.hold {
            Some(hold) if hold.timer == timer => {
                let left = hold.deadline.saturating_duration_since(now);
                if left.is_zero() { Due::Now } else { Due::Wait(left) }
            }
            _ => Due::Obsolete,
        }
    }

    /// Postpones the expiry of a pause that was found at start, if a failover with the token `newest` has
    /// begun since. Returns the timer that is due at `deadline`.
    ///
    /// That failover may have asked another agent on this machine to pause, and the expiry of that pause is
    /// armed there. Our expiry would resume its clients in the middle of the move. By `deadline` the pause of
    /// that failover must have expired.
    pub fn defer(&mut self, newest: i64, deadline: Instant) -> Option<Timer> {
        let hold = self.hold.as_ref().filter(|hold| hold.adopted.is_some_and(|of| of < newest))?;
        let claim = hold.claim.clone();
        Some(self.enter(claim, deadline, Some(newest)))
    }

    /// Whether a pause is recorded.
    pub fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// The attempt that owns the recorded pause.
    pub fn owner(&self) -> Option<&str> {
        Some(self.hold.as_ref()?.claim.as_ref()?.attempt.as_str())
    }

    fn enter(&mut self, claim: Option<Claim>, deadline: Instant, adopted: Option<i64>) -> Timer {
        self.armed += 1;
        let timer = Timer(self.armed);
        self.hold = Some(ActivePause { claim, deadline, timer, adopted });
        timer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn claim(attempt: &str, token: i64) -> Claim {
        Claim { attempt: attempt.into(), token }
    }

    #[test]
    fn an_expiry_fires_at_its_deadline() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        let timer = book.begin(&claim("a", 1), now, 10 * SECOND).expect("free");
        assert_eq!(book.due(timer, now + 4 * SECOND), Due::Wait(6 * SECOND));
        assert_eq!(book.due(timer, now + 10 * SECOND), Due::Now);
        assert_eq!(book.due(timer, now + 60 * SECOND), Due::Now);
    }

    #[test]
    fn a_resume_cancels_the_expiry() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        let timer = book.begin(&claim("a", 1), now, SECOND).expect("free");
        book.release();
        assert_eq!(book.due(timer, now + 2 * SECOND), Due::Obsolete);
        assert!(!book.is_held());
    }

    #[test]
    fn an_adopted_pause_is_put_off_once_for_each_newer_failover() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        let old = book.adopt(Some(claim("a", 5)), now);
        assert_eq!(book.defer(5, now + SECOND), None);
        let timer = book.defer(6, now + SECOND).expect("a newer one may need it");
        assert_eq!(book.due(old, now), Due::Obsolete);
        assert_eq!(book.due(timer, now), Due::Wait(SECOND));
        // The pause still belongs to the older attempt, so the newer one may take it over.
        assert_eq!(book.check(&claim("b", 6), now), Ok(()));
        // There is no newer failover, so the pause ends now.
        assert_eq!(book.defer(6, now + 9 * SECOND), None);
        assert_eq!(book.due(timer, now + SECOND), Due::Now);
        // Nobody owns this pause, so it is resumed.
        book.adopt(None, now);
        assert_eq!(book.defer(7, now + SECOND), None);
        // A pause that this agent made itself is not postponed.
        book.begin(&claim("b", 6), now, SECOND).expect("newer");
        assert_eq!(book.defer(7, now + SECOND), None);
    }

    #[test]
    fn an_old_timer_never_resumes_the_next_attempt() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        let old = book.begin(&claim("a", 1), now, SECOND).expect("free");
        book.release();
        let new = book.begin(&claim("b", 2), now, 10 * SECOND).expect("free");
        assert_eq!(book.due(old, now + 5 * SECOND), Due::Obsolete);
        assert_eq!(book.due(new, now + 5 * SECOND), Due::Wait(5 * SECOND));
    }

    #[test]
    fn a_pause_of_another_live_attempt_is_taken() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 3), now, 10 * SECOND).expect("free");
        let taken = Taken { attempt: "a".into() };
        assert_eq!(book.begin(&claim("b", 3), now, SECOND), Err(NotBegun::Taken(taken.clone())));
        assert_eq!(book.check(&claim("b", 3), now), Err(taken));
        assert_eq!(book.owner(), Some("a"));
    }

    #[test]
    fn an_expired_or_fenced_attempt_gives_way() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        let old = book.begin(&claim("a", 3), now, SECOND).expect("free");
        book.begin(&claim("b", 4), now, SECOND).expect("a newer lock holder takes over");
        assert_eq!(book.due(old, now + 2 * SECOND), Due::Obsolete);
        book.begin(&claim("c", 4), now + SECOND, SECOND).expect("the deadline has passed");
    }

    #[test]
    fn repeating_a_request_never_lengthens_the_pause() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 1), now, 10 * SECOND).expect("free");
        let again = book.begin(&claim("a", 1), now + 5 * SECOND, 10 * SECOND).expect("own");
        assert_eq!(book.due(again, now + 5 * SECOND), Due::Wait(5 * SECOND));
    }

    #[test]
    fn a_pause_that_arrives_after_its_own_resume_is_refused() {
        // Who asked to resume, in this order; who then asks to pause; whether that pause begins.
        let cases = [
            (vec![("a", 1)], ("a", 1), false),
            (vec![("a", 1)], ("b", 2), true),
            (vec![("a", 1)], ("a", 2), true),
            (vec![("a", 1), ("b", 2)], ("b", 2), false),
            (vec![("a", 1), ("a", 1)], ("a", 1), false),
            (vec![], ("a", 1), true),
        ];
        for (resumes, (attempt, token), begins) in cases {
            let (mut book, now) = (PauseBook::default(), Instant::now());
            for (attempt, token) in &resumes {
                book.end(&claim(attempt, *token));
                book.release();
            }
            let begun = book.begin(&claim(attempt, token), now, SECOND);
            assert_eq!(begun.is_ok(), begins, "{resumes:?}, then {attempt} {token}");
            let ended = matches!(begun, Err(NotBegun::Ended { .. }));
            assert_eq!((ended, book.is_held()), (!begins, begins));
        }
    }

    #[test]
    fn an_expiry_or_a_failed_pause_does_not_end_its_attempt() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 1), now, SECOND).expect("free");
        book.release();
        book.begin(&claim("a", 1), now, SECOND).expect("it may try again");
    }

    #[test]
    fn a_pause_without_an_owner_is_open_to_everybody() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        let timer = book.adopt(None, now);
        assert_eq!(book.due(timer, now), Due::Now);
        book.begin(&claim("a", 1), now, SECOND).expect("nobody's");
        assert_eq!(book.due(timer, now), Due::Obsolete);
    }
}
