//! Records what is paused, for whom, and until when. The current time is an argument.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::agent::pause::PauseError;

/// The failover attempt that asks for a pause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// Name of the failover attempt.
    pub attempt: String,
    /// The attempt's fencing token. A later holder of the failover lock has a higher one.
    pub token: i64,
}

/// All that an agent has paused: whole PgBouncers, and single databases.
///
/// A pause is recorded before PAUSE is sent. It is removed only after a check has shown that traffic flows. Until then
/// [`expiry`](super::expiry) watches its deadline.
#[derive(Debug, Default)]
pub struct PauseBook {
    /// The pause of whole PgBouncers.
    hold: Option<ActivePause>,
    /// The databases that are paused by name, each with its deadline.
    pub(super) databases: BTreeMap<String, Instant>,
    /// The attempt that asked to resume last. Its own pause request may still arrive.
    ended: Option<Claim>,
    /// The attempt that last gave up a try to pause, and that try's number. Its requests may still arrive.
    given_up: Option<(Claim, u32)>,
}

/// A pause of whole PgBouncers.
#[derive(Debug)]
struct ActivePause {
    /// The attempt that owns the pause. `None` for a pause that was found at start or left by a failure.
    claim: Option<Claim>,
    deadline: Instant,
    /// Set for a pause that was found at start. Another agent may have asked PgBouncer for that pause, and
    /// may have ended it since. The value is the newest failover for which its expiry was postponed, at first
    /// its own.
    adopted: Option<i64>,
    /// Whether the deadline was brought forward, because nobody needs the pause any more.
    is_cut_short: bool,
}

impl ActivePause {
    fn new(claim: Option<Claim>, deadline: Instant) -> Self {
        Self { claim, deadline, adopted: None, is_cut_short: false }
    }
}

impl PauseBook {
    /// Records a pause for `claim` that expires `expiry` after `now`.
    ///
    /// If the same attempt repeats its request, the deadline never becomes later. A newer lock holder takes
    /// over the pause of an older one.
    ///
    /// # Errors
    /// [`PauseError::Ended`] if `claim` has already asked to resume, and the errors of [`Self::check`].
    pub fn begin(
        &mut self,
        claim: &Claim,
        now: Instant,
        expiry: Duration,
    ) -> Result<(), PauseError> {
        self.admit(claim, 0)?;
        self.check(claim, now)?;
        let own = self.hold.as_ref().filter(|hold| hold.claim.as_ref() == Some(claim));
        let deadline = own.map_or(now + expiry, |hold| hold.deadline.min(now + expiry));
        self.hold = Some(ActivePause::new(Some(claim.clone()), deadline));
        Ok(())
    }

    /// Records a pause that was found at start, or whose resume failed. It expires at `deadline`.
    pub fn adopt(&mut self, claim: Option<Claim>, deadline: Instant) {
        let adopted = claim.as_ref().map(|claim| claim.token);
        self.hold = Some(ActivePause { adopted, ..ActivePause::new(claim, deadline) });
    }

    /// Whether `claim` may pause or resume now.
    ///
    /// # Errors
    /// [`PauseError::Taken`] if another attempt with the same or a higher token holds the pause, and its deadline has not
    /// passed.
    pub fn check(&self, claim: &Claim, now: Instant) -> Result<(), PauseError> {
        let held = self.hold.as_ref().filter(|hold| now < hold.deadline);
        match held.and_then(|hold| hold.claim.as_ref()) {
            Some(owner) if owner.attempt != claim.attempt && owner.token >= claim.token => {
                Err(PauseError::Taken { attempt: owner.attempt.clone() })
            }
            _ => Ok(()),
        }
    }

    /// Records that `claim` asked to resume. No pause of it begins after that.
    pub fn end(&mut self, claim: &Claim) {
        self.ended = Some(claim.clone());
    }

    /// Records that `claim` has given up its tries to pause, up to number `round`. Later tries may begin.
    pub fn end_try(&mut self, claim: &Claim, round: u32) {
        if self.admit(claim, round).is_ok() {
            self.given_up = Some((claim.clone(), round));
        }
    }

    /// Whether `claim` may still hold clients in its try number `round`. The last try has the number 0.
    ///
    /// # Errors
    /// [`PauseError::Ended`] if `claim` has given up that try, or has asked to resume.
    pub fn admit(&self, claim: &Claim, round: u32) -> Result<(), PauseError> {
        let given_up = self.given_up.as_ref().filter(|(of, _)| of == claim);
        let is_over = self.ended.as_ref() == Some(claim)
            || given_up.is_some_and(|(_, last)| (1..=*last).contains(&round));
        if is_over { Err(PauseError::Ended { attempt: claim.attempt.clone() }) } else { Ok(()) }
    }

    /// Deletes the record of the pause of whole PgBouncers, whoever held it. Call this only after a check has shown that traffic flows.
    pub fn release(&mut self) {
        self.hold = None;
    }

    /// When the first pause expires, of either kind. `None` if nothing is paused.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.databases.values().chain(self.hold.as_ref().map(|hold| &hold.deadline)).min().copied()
    }

    /// Whether the pause of whole PgBouncers has expired at `now`.
    pub fn has_expired(&self, now: Instant) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.deadline <= now)
    }

    /// Postpones the expiry of a pause that was found at start, if a failover with the token `newest` has
    /// begun since. Returns whether it has.
    ///
    /// That failover may have asked another agent on this machine to pause, and the expiry of that pause is
    /// armed there. Our expiry would resume its clients in the middle of the move. By `deadline` the pause of
    /// that failover must have expired.
    pub fn defer(&mut self, newest: i64, deadline: Instant) -> bool {
        let older = self.hold.as_mut().filter(|hold| hold.adopted.is_some_and(|of| of < newest));
        let Some(hold) = older else { return false };
        (hold.deadline, hold.adopted) = (deadline, Some(newest));
        true
    }

    /// Lets the pause of `claim` expire at `now`. That of another attempt keeps its deadline.
    pub fn cut_short(&mut self, claim: &Claim, now: Instant) {
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.claim.as_ref() == Some(claim)) {
            (hold.deadline, hold.adopted, hold.is_cut_short) = (now, None, true);
        }
    }

    /// Whether [`Self::cut_short`] has set the deadline of the pause of whole PgBouncers.
    pub fn is_cut_short(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.is_cut_short)
    }

    /// Whether a pause of whole PgBouncers is recorded.
    pub fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// The attempt that owns the recorded pause.
    pub fn owner(&self) -> Option<&str> {
        Some(self.claim()?.attempt.as_str())
    }

    pub(super) fn claim(&self) -> Option<&Claim> {
        self.hold.as_ref()?.claim.as_ref()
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
        book.begin(&claim("a", 1), now, 10 * SECOND).expect("free");
        assert_eq!([4, 10, 60].map(|it| book.has_expired(now + it * SECOND)), [false, true, true]);
        assert_eq!(book.next_deadline(), Some(now + 10 * SECOND));
        book.databases.insert("jobs".into(), now + SECOND);
        assert_eq!(book.next_deadline(), Some(now + SECOND));
        assert!(!book.has_expired(now + SECOND), "only that database is resumed");
    }

    #[test]
    fn a_resume_cancels_the_expiry() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 1), now, SECOND).expect("free");
        book.release();
        assert_eq!(book.next_deadline(), None);
        assert!(!book.is_held());
    }

    #[test]
    fn an_adopted_pause_is_put_off_once_for_each_newer_failover() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.adopt(Some(claim("a", 5)), now);
        assert!(!book.defer(5, now + SECOND));
        assert!(book.defer(6, now + SECOND), "a newer one may need it");
        assert_eq!(book.next_deadline(), Some(now + SECOND));
        // The pause still belongs to the older attempt, so the newer one may take it over.
        book.check(&claim("b", 6), now).expect("newer");
        // There is no newer failover, so the pause ends now.
        assert!(!book.defer(6, now + 9 * SECOND));
        assert!(book.has_expired(now + SECOND));
        // Nobody owns this pause, so it is resumed.
        book.adopt(None, now);
        assert!(!book.defer(7, now + SECOND));
        // A pause that this agent made itself is not postponed.
        book.begin(&claim("b", 6), now, SECOND).expect("newer");
        assert!(!book.defer(7, now + SECOND));
    }

    #[test]
    fn only_the_owner_cuts_a_pause_short() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("b", 2), now, SECOND).expect("free");
        book.cut_short(&claim("a", 1), now);
        assert!(!book.has_expired(now) && !book.is_cut_short());
        book.cut_short(&claim("b", 2), now);
        assert!(book.has_expired(now) && book.is_cut_short());
    }

    #[test]
    fn an_old_deadline_never_resumes_the_next_attempt() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 1), now, SECOND).expect("free");
        book.release();
        book.begin(&claim("b", 2), now, 10 * SECOND).expect("free");
        assert_eq!(book.next_deadline(), Some(now + 10 * SECOND));
    }

    #[test]
    fn a_pause_of_another_live_attempt_is_taken() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 3), now, 10 * SECOND).expect("free");
        for answer in [book.begin(&claim("b", 3), now, SECOND), book.check(&claim("b", 3), now)] {
            assert!(matches!(answer, Err(PauseError::Taken { attempt }) if attempt == "a"));
        }
        assert_eq!(book.owner(), Some("a"));
    }

    #[test]
    fn an_expired_or_fenced_attempt_gives_way() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 3), now, SECOND).expect("free");
        book.begin(&claim("b", 4), now, SECOND).expect("a newer lock holder takes over");
        assert_eq!(book.owner(), Some("b"));
        book.begin(&claim("c", 4), now + SECOND, SECOND).expect("the deadline has passed");
    }

    #[test]
    fn repeating_a_request_never_lengthens_the_pause() {
        let (mut book, now) = (PauseBook::default(), Instant::now());
        book.begin(&claim("a", 1), now, 10 * SECOND).expect("free");
        book.begin(&claim("a", 1), now + 5 * SECOND, 10 * SECOND).expect("own");
        assert_eq!(book.next_deadline(), Some(now + 10 * SECOND));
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
            let ended = matches!(begun, Err(PauseError::Ended { .. }));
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
        book.adopt(None, now);
        assert!(book.has_expired(now));
        book.begin(&claim("a", 1), now, SECOND).expect("nobody's");
        assert!(!book.has_expired(now));
    }
}
