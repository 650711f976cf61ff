//! Waiting for a state, with one limit for all tests.

use std::{
    fmt::Debug,
    panic::Location,
    time::{Duration, Instant},
};

const HANG: Duration = Duration::from_secs(60);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Multiplies `time` by `PGCM_SLOW`, which a slow machine sets. The default is 1.
///
/// # Panics
/// When `PGCM_SLOW` is not a whole number above 0.
pub fn slow(time: Duration) -> Duration {
    let Some(text) = std::env::var("PGCM_SLOW").ok().filter(|text| !text.is_empty()) else {
        return time;
    };
    match text.parse::<u32>() {
        Ok(factor @ 1..) => time * factor,
        _ => panic!("PGCM_SLOW must be a whole number above 0, such as 3, not {text:?}"),
    }
}

/// Returns the time after which a test calls something hung.
pub fn hang_limit() -> Duration {
    slow(HANG)
}

/// What one look has seen: the awaited state, or something else.
pub trait Seen {
    /// What the wait returns.
    type Awaited;

    /// # Errors
    /// The state that was seen instead, for the message of a failure.
    fn awaited(self) -> Result<Self::Awaited, String>;
}

impl Seen for bool {
    type Awaited = ();

    fn awaited(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T> Seen for Option<T> {
    type Awaited = T;

    fn awaited(self) -> Result<T, String> {
        self.ok_or_else(|| "nothing".to_owned())
    }
}

impl<T, E: Debug> Seen for Result<T, E> {
    type Awaited = T;

    fn awaited(self) -> Result<T, String> {
        self.map_err(|state| format!("{state:?}"))
    }
}

/// Compares like `==`, but a wait that fails can show what it saw last.
///
/// # Errors
/// `seen`, if it is not `wanted`.
pub fn equal<S: PartialEq<W> + Debug, W>(seen: S, wanted: W) -> Result<(), S> {
    if seen == wanted { Ok(()) } else { Err(seen) }
}

struct Wait<'a> {
    what: &'a str,
    place: &'static Location<'static>,
    began: Instant,
    limit: Duration,
    last: String,
}

impl<'a> Wait<'a> {
    #[track_caller]
    fn begin(what: &'a str, limit: Duration) -> Self {
        let last = "the first look has not ended".to_owned();
        Self { what, place: Location::caller(), began: Instant::now(), limit, last }
    }

    fn fail(&self) -> ! {
        let Self { what, place, limit, last, .. } = self;
        panic!("waited {limit:?} at {place} for: {what}\nlast seen: {last}")
    }

    /// Notes `state`, and returns the pause before the next look. Pauses grow with the wait, so that
    /// looking does not take the processors from what is awaited.
    fn not_yet(&mut self, state: String) -> Duration {
        self.last = state;
        let waited = self.began.elapsed();
        if waited >= self.limit {
            self.fail();
        }
        (waited / 20).clamp(Duration::from_millis(10), LONGEST_PAUSE)
    }

    async fn until<S: Seen, F: Future<Output = S>>(
        mut self,
        mut look: impl FnMut() -> F,
    ) -> S::Awaited {
        loop {
            let Ok(seen) = tokio::time::timeout(self.limit, look()).await else { self.fail() };
            let pause = match seen.awaited() {
                Ok(awaited) => return awaited,
                Err(state) => self.not_yet(state),
            };
            tokio::time::sleep(pause).await;
        }
    }
}

/// Looks again and again until it sees the state that `what` describes.
///
/// # Panics
/// After [`hang_limit`], with `what`, the caller's line and the last state.
#[track_caller]
pub fn eventually<S: Seen, F: Future<Output = S>>(
    what: &str,
    look: impl FnMut() -> F,
) -> impl Future<Output = S::Awaited> {
    Wait::begin(what, hang_limit()).until(look)
}

/// [`eventually`] with `times` the limit, for a state that other programs reach only after timeouts of their own.
///
/// # Panics
/// After `times` [`hang_limit`], with `what`, the caller's line and the last state.
#[track_caller]
pub fn eventually_within<S: Seen, F: Future<Output = S>>(
    times: u32,
    what: &str,
    look: impl FnMut() -> F,
) -> impl Future<Output = S::Awaited> {
    Wait::begin(what, times * hang_limit()).until(look)
}

/// Awaits `work`.
///
/// # Panics
/// After [`hang_limit`], with `what` and the caller's line.
#[track_caller]
pub fn ends<T>(what: &str, work: impl Future<Output = T>) -> impl Future<Output = T> {
    let mut wait = Wait::begin(what, hang_limit());
    "it has not ended".clone_into(&mut wait.last);
    async move { tokio::time::timeout(wait.limit, work).await.unwrap_or_else(|_| wait.fail()) }
}

/// For tests without a runtime.
pub mod blocking {
    use super::{Seen, Wait, hang_limit};

    /// Looks again and again until it sees the state that `what` describes.
    ///
    /// # Panics
    /// After [`hang_limit`], with `what`, the caller's line and the last state.
    #[track_caller]
    pub fn eventually<S: Seen>(what: &str, mut look: impl FnMut() -> S) -> S::Awaited {
        let mut wait = Wait::begin(what, hang_limit());
        loop {
            match look().awaited() {
                Ok(awaited) => return awaited,
                Err(state) => std::thread::sleep(wait.not_yet(state)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_returns_what_it_saw_at_last() {
        let mut looks = [None, None, Some(7)].into_iter();
        assert_eq!(blocking::eventually("a number", || looks.next().flatten()), 7);
    }

    #[tokio::test]
    #[should_panic(expected = "for: three standbys\nlast seen: 2")]
    async fn a_wait_in_vain_names_what_it_wanted_and_what_it_saw() {
        Wait::begin("three standbys", Duration::ZERO).until(|| async { equal(2, 3) }).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "for: an answer\nlast seen: the first look has not ended")]
    async fn a_look_that_hangs_ends_the_wait() {
        eventually("an answer", std::future::pending::<bool>).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "for: the call\nlast seen: it has not ended")]
    async fn work_that_hangs_is_named() {
        ends("the call", std::future::pending::<()>()).await;
    }
}
