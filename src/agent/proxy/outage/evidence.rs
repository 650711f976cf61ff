//! What a proxy knows of the primary's leader lock, and when it must ask again. No IO.

use std::time::{Duration, Instant};

use crate::{agent::proxy::backoff::Backoff, model::LockDeadline};

/// Time between two checks of the primary.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same shortly before a fence, and between two renewals of the fence.
pub(super) const SILENT_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two questions whether maintenance mode has begun. During an election, each costs a standby a login.
pub(super) const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// A fence begins only after such a question that is not older than this.
const LAST_QUERY: Duration = Duration::from_secs(1);
/// While supervise answers, the cluster manager is asked this often, to learn whether this machine can reach it.
/// Until it has answered, the time between two requests only grows to this.
const REACH_TEST_INTERVAL: Duration = Duration::from_secs(60);

/// What this machine knows about when the leader lock of one primary may expire.
#[derive(Default)]
pub(super) struct Evidence {
    pub deadline: Option<LockDeadline>,
    /// When the cluster manager was first and last asked, and when it last answered.
    first_asked: Option<Instant>,
    asked: Option<Instant>,
    answered: Option<Instant>,
    /// Whether this machine can reach the cluster manager. Behind a firewall, its silence would prove nothing.
    pub has_reached_manager: bool,
    /// Whether cluster managers have reported maintenance mode since supervise fell silent. The value in etcd is older.
    pub is_paused: Option<bool>,
    /// The primary's machine has not answered the last attempts to connect.
    pub is_machine_silent: bool,
    /// Whether a node has answered the last question about maintenance mode.
    has_reached_node: bool,
    /// For those questions.
    queries: Backoff,
    queried: Option<Instant>,
    /// When a node last said that maintenance mode is on.
    paused_at: Option<Instant>,
}

impl Evidence {
    /// The evidence after a crash of the proxy, or after a fence: the leader lock may expire at any moment.
    pub(super) fn recalled() -> Self {
        let now = Instant::now();
        let deadline = Some(LockDeadline::new(now));
        Self { deadline, answered: Some(now), has_reached_manager: true, ..Self::default() }
    }

    /// Whether a check can be left out, and a fence would still begin in time.
    pub(super) fn can_wait(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|it| !it.needs_answer(now + 2 * POLL_INTERVAL))
    }

    /// Whether to test again that the cluster manager can be reached. Until it has answered, nobody fences its primary,
    /// so the test is repeated soon: the first one follows a promotion, when all proxies ask and the manager is busy.
    pub(super) fn is_reach_test_due(&self, now: Instant) -> bool {
        let Some((first, last)) = self.first_asked.zip(self.asked) else { return true };
        let wait = if self.has_reached_manager { REACH_TEST_INTERVAL } else { (last - first) / 4 };
        now >= last + wait.min(REACH_TEST_INTERVAL)
    }

    /// Whether to ask about maintenance mode. `is_published`: the store says that it is on.
    pub(super) fn is_maintenance_query_due(&self, now: Instant, is_published: bool) -> bool {
        if self.is_paused.unwrap_or(is_published) {
            // Its end allows a promotion at once, and a standby that is being promoted answers slowly.
            return true;
        }
        let is_near_fence =
            |at: Instant| self.deadline.is_some_and(|it| it.is_over(at + LAST_QUERY));
        self.queries.is_due(now, QUERY_INTERVAL)
            || is_near_fence(now) && !self.queried.is_some_and(is_near_fence)
    }

    /// Notes whether the cluster managers have said that maintenance mode is on. `None` if none of them has answered.
    pub(super) fn note_maintenance(
        &mut self,
        asked: Instant,
        ended: Instant,
        is_paused: Option<bool>,
    ) {
        self.queries.note(asked, ended);
        self.queried = Some(asked);
        if is_paused == Some(true) {
            self.paused_at = Some(asked);
        }
        (self.is_paused, self.has_reached_node) =
            (is_paused.or(self.is_paused), is_paused.is_some());
    }

    /// Whether neither the primary's machine nor another node has answered the last requests.
    pub(super) fn is_cut_off(&self) -> bool {
        self.is_machine_silent && !self.has_reached_node
    }

    /// Since when clients may have waited for the silent primary. They have worked with it during maintenance mode.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        Some(self.silent_since()?).max(self.paused_at)
    }

    /// Since when nobody on the primary answers. `None` also if its cluster manager has never been reached.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        self.deadline.filter(|_| self.has_reached_manager)?.silent_since()
    }

    /// Notes the answers to requests that were sent at `asked`. `is_alive` is `None` if the cluster manager was not asked.
    pub(super) fn note(
        &mut self,
        asked: Instant,
        fences_in: Option<Duration>,
        is_alive: Option<bool>,
        safe_after_answer: Duration,
    ) {
        let was_silent = self.silent_since().is_some();
        self.is_paused = self.is_paused.filter(|_| fences_in.is_none());
        if is_alive.is_some() {
            (self.first_asked, self.asked) = (self.first_asked.or(Some(asked)), Some(asked));
        }
        if is_alive == Some(true) {
            (self.answered, self.has_reached_manager) = (Some(asked), true);
        } else if fences_in.is_some_and(|it| !it.is_zero())
            && self.answered.is_some_and(|at| asked > at + 2 * REACH_TEST_INTERVAL)
        {
            // The cluster manager still works, so a firewall is in the way now.
            self.has_reached_manager = false;
        }
        let of_answer = (is_alive == Some(true)).then_some(safe_after_answer);
        match (fences_in.or(of_answer), &mut self.deadline) {
            (Some(safe), deadline) => *deadline = Some(LockDeadline::new(asked + safe)),
            (None, Some(deadline)) => deadline.note_answer(asked, false),
            (None, None) => {}
        }
        if !was_silent && self.silent_since().is_some() {
            // The next question goes to other nodes.
            (self.queries, self.is_machine_silent) = (Backoff::default(), false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether clients are kept out at the end of these `polls`: their second, supervise's answer, and the manager's.
    fn is_fenced(polls: &[(u64, Option<u64>, Option<bool>)]) -> bool {
        let (begun, mut evidence) = (Instant::now(), Evidence::default());
        let mut now = begun;
        for (second, fences_in, is_alive) in polls {
            now = begun + Duration::from_secs(*second);
            let fences_in = fences_in.map(Duration::from_secs);
            evidence.note(now, fences_in, *is_alive, Duration::from_secs(7));
        }
        evidence.silent_since().is_some() && evidence.deadline.is_some_and(|it| it.is_over(now))
    }

    #[test]
    fn clients_are_kept_out_only_if_nobody_on_the_primary_would_stop_it() {
        let (both, neither) = ((0, Some(17), Some(true)), |at| (at, None, Some(false)));
        assert!(!is_fenced(&[both, neither(1), neither(16)]));
        assert!(is_fenced(&[both, neither(1), neither(17)]));
        assert!(!is_fenced(&[both, (1, None, Some(true)), (99, None, Some(true))]));
        assert!(is_fenced(&[both, (99, None, Some(true)), neither(100), neither(106)]));
        // supervise ends while it waits for the deadline.
        assert!(is_fenced(&[both, (14, Some(3), None), neither(15), neither(17)]));
        assert!(!is_fenced(&[both, (30, Some(0), Some(false)), (60, Some(0), Some(false))]));
    }

    #[test]
    fn checks_that_are_left_out_delay_no_fence() {
        let (begun, mut evidence) = (Instant::now(), Evidence::default());
        assert!(!evidence.can_wait(begun));
        evidence.note(begun, None, Some(true), Duration::from_secs(7));
        let due = (1..=7).filter(|it| !evidence.can_wait(begun + Duration::from_secs(*it)));
        let mut polls = vec![(0, None, Some(true))];
        polls.extend(due.map(|at| (at, None, Some(false))));
        assert_eq!(polls[1].0, 3);
        assert!(is_fenced(&polls));
    }

    #[test]
    fn standbys_are_asked_seldom_unless_maintenance_mode_keeps_the_fence_away() {
        let queries = |answer: Option<bool>, takes_ms: u64| {
            let (begun, mut evidence, mut count) = (Instant::now(), Evidence::default(), 0);
            for now in (0..150).map(|it| begun + SILENT_INTERVAL * it) {
                if evidence.is_maintenance_query_due(now, false) {
                    evidence.note_maintenance(now, now + Duration::from_millis(takes_ms), answer);
                    count += 1;
                }
            }
            count
        };
        assert_eq!(
            [queries(Some(false), 0), queries(None, 500), queries(Some(true), 500)],
            [6, 4, 150]
        );
    }

    #[test]
    fn the_other_nodes_are_asked_when_the_silence_begins_and_once_before_the_fence() {
        let (now, safe, mut evidence) =
            (Instant::now(), Duration::from_secs(7), Evidence::default());
        evidence.note_maintenance(now, now, Some(false));
        evidence.note(now, None, Some(true), safe);
        assert!(!evidence.is_maintenance_query_due(now, false));
        evidence.note(now, None, Some(false), safe);
        let asked = (0..=35).filter(|round| {
            let now = now + SILENT_INTERVAL * *round;
            let is_due = evidence.is_maintenance_query_due(now, false);
            if is_due {
                evidence.note_maintenance(now, now, Some(false));
            }
            is_due
        });
        assert_eq!(Vec::from_iter(asked), [0, 25, 30]);
    }

    #[test]
    fn the_end_of_maintenance_mode_is_not_missed_and_begins_a_new_hold() {
        let (begun, mut evidence) = (Instant::now(), Evidence::recalled());
        let at = |second| begun + Duration::from_secs(second);
        evidence.note(begun, None, Some(false), Duration::ZERO);
        for second in 0..100 {
            assert!(evidence.is_maintenance_query_due(at(second), false));
            evidence.note_maintenance(at(second), at(second + 1), (second <= 90).then_some(true));
        }
        assert_eq!(evidence.waiting_since(), Some(at(90)));
    }

    #[test]
    fn a_manager_behind_a_firewall_is_not_silent() {
        let (hidden, neither) = (|at| (at, Some(17), Some(false)), |at| (at, None, Some(false)));
        assert!(!is_fenced(&[hidden(0), neither(1), neither(99)]));
        let open = (0, Some(17), Some(true));
        assert!(!is_fenced(&[open, hidden(60), hidden(121), neither(122), neither(999)]));
        assert!(is_fenced(&[open, hidden(60), neither(61), neither(999)]));
    }

    #[test]
    fn a_manager_that_has_missed_the_first_request_is_asked_again_soon() {
        let (begun, safe) = (Instant::now(), Duration::from_secs(10));
        let requests = |answers_from: u64| {
            let (mut evidence, mut times) = (Evidence::default(), Vec::new());
            for second in 0..600 {
                let now = begun + Duration::from_secs(second);
                let is_alive = evidence.is_reach_test_due(now).then_some(second >= answers_from);
                times.extend(is_alive.map(|_| second));
                evidence.note(now, Some(safe), is_alive, safe);
            }
            times
        };
        assert_eq!(requests(2)[..5], [0, 1, 2, 62, 122]);
        assert!(requests(u64::MAX).len() < 40, "a firewall is not tried each second for ever");
    }
}
