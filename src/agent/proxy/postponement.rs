//! Decides whether a RELOAD that is not urgent waits for the logins of databases that it does not change. No IO.
//!
//! A RELOAD harms those too, unless `server_tls_sslmode` is `disable`. PgBouncer before 1.24 ends them, and their pools then
//! refuse queries. A later one can crash if it is in a TLS handshake. And readers move just when all pools log in after a
//! failover.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use crate::pgbouncer::shown::Request;

/// No RELOAD waits longer.
const LIMIT: Duration = Duration::from_secs(30);
/// If no login has begun or ended for this long, their server is taken for dead.
const STUCK: Duration = Duration::from_secs(3);

/// The wait of one RELOAD.
pub(super) struct Postponement {
    begun: Instant,
    logins: HashSet<Request>,
    changed_at: Instant,
}

impl Postponement {
    pub(super) fn new(now: Instant) -> Self {
        Self { begun: now, logins: HashSet::new(), changed_at: now }
    }

    /// Whether the RELOAD waits for these open `logins`.
    pub(super) fn goes_on(&mut self, logins: HashSet<Request>, now: Instant) -> bool {
        if logins != self.logins {
            (self.logins, self.changed_at) = (logins, now);
        }
        let is_stuck = now - self.changed_at >= STUCK;
        now - self.begun < LIMIT && self.logins.iter().any(|it| it.has_tls || !is_stuck)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which the RELOAD is sent, if a login with this `mark` is open in each second.
    fn sent_at(has_tls: bool, mark: fn(u64) -> Option<u64>) -> Option<u64> {
        let (begun, server) = (Instant::now(), ([10, 0, 0, 1], 5432).into());
        let login = |mark: u64| Request {
            server,
            mark: mark.to_string(),
            database: String::new(),
            is_login: true,
            has_tls,
        };
        let mut wait = Postponement::new(begun);
        (0..99).find(|&at| {
            !wait.goes_on(HashSet::from_iter(mark(at).map(login)), begun + Duration::from_secs(at))
        })
    }

    #[test]
    fn a_reload_waits_for_a_rush_and_for_a_handshake_but_not_for_a_dead_server_or_for_ever() {
        assert_eq!(sent_at(false, |_| None), Some(0));
        assert_eq!(sent_at(false, |at| (at < 9).then_some(at)), Some(9));
        assert_eq!(sent_at(false, |_| Some(0)), Some(3));
        assert_eq!(sent_at(true, |_| Some(0)), Some(30));
        assert_eq!(sent_at(false, Some), Some(30));
    }
}
