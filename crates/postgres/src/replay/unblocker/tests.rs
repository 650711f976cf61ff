use super::*;
use crate::{
    lsn::Lsn,
    replay::conflict::tests::{PRUNE, conflict, session},
};

const NOBODY: [i32; 0] = [];

struct Looks(Unblocker, Instant);

impl Looks {
    fn new(patience: Patience) -> Self {
        Self(Unblocker::new(patience), Instant::now())
    }

    /// The process IDs that a look after `ms` ends.
    fn at(&mut self, ms: u64, conflict: Conflict) -> Vec<i32> {
        let chosen = self.0.choose(conflict, self.1 + Duration::from_millis(ms));
        chosen.into_iter().map(|session| session.who.pid).collect()
    }
}

/// Session 1 holds the lock, in its transaction with this `number`. Its session is a minute old.
fn lock(number: u32, age_ms: Option<u64>) -> Conflict {
    let mut holder = session(1, 5, 700, true, 16_384);
    holder.transaction = format!("1/{number}");
    holder.has_start = age_ms.is_some();
    holder.who.age_ms = age_ms.unwrap_or(60_000);
    conflict(Wait::Lock, None, vec![holder])
}

/// The replay waits for snapshots up to 740. Each pair is a session and its snapshot.
fn snapshots(all: &[(i32, Option<u32>)]) -> Conflict {
    let one = |&(pid, xmin)| Session { xmin, ..session(pid, 5, 0, false, 16_384) };
    conflict(Wait::Snapshot, Some(PRUNE), all.iter().map(one).collect())
}

#[test]
fn before_the_hold_each_transaction_gets_half_a_second_whatever_its_age_seems_to_be() {
    for age_ms in [None, Some(0), Some(60_000)] {
        let mut looks = Looks::new(Patience::Each);
        for (ms, number) in [(0, 1), (400, 1), (600, 2), (1099, 2)] {
            assert_eq!(looks.at(ms, lock(number, age_ms)), NOBODY, "{ms} {age_ms:?}");
        }
        assert_eq!(looks.at(1100, lock(2, age_ms)), [1]);
    }
}

#[test]
fn a_promotion_ends_an_old_transaction_at_once_and_young_ones_after_half_a_second_of_waiting() {
    assert_eq!(Looks::new(Patience::Shared).at(0, lock(1, Some(500))), [1]);
    let mut looks = Looks::new(Patience::Shared);
    assert_eq!(looks.at(0, lock(1, None)), NOBODY);
    assert_eq!(looks.at(400, lock(2, Some(400))), NOBODY);
    looks.0.sees_no_wait();
    assert_eq!(looks.at(2000, lock(3, Some(1))), NOBODY);
    assert_eq!(looks.at(2100, lock(4, Some(1))), [1]);
    assert_eq!(Looks::new(Patience::Spent).at(0, lock(1, Some(1))), [1]);
}

#[test]
fn a_transaction_stays_in_the_way_after_the_statement_that_had_the_old_snapshot() {
    let mut looks = Looks::new(Patience::Each);
    assert_eq!(looks.at(0, snapshots(&[(1, None), (2, Some(738))])), NOBODY);
    assert_eq!(looks.at(500, snapshots(&[(1, None), (2, Some(750))])), [2]);
    let mut next_record = snapshots(&[(1, None), (2, Some(750))]);
    next_record.standstill.at = Lsn(2);
    assert_eq!(looks.at(600, next_record), NOBODY);
}

#[test]
fn nobody_is_suspected_before_the_replay_has_noticed_that_the_last_cause_is_gone() {
    let mut looks = Looks::new(Patience::Spent);
    assert_eq!(looks.at(0, snapshots(&[(1, Some(750)), (2, None), (3, Some(738))])), [3]);
    // Session 4 began after the wait, so the replay does not wait for it, whatever its snapshot is.
    let later = || snapshots(&[(1, Some(750)), (4, Some(738)), (2, None)]);
    assert_eq!(looks.at(100, later()), NOBODY);
    assert_eq!(looks.at(600, snapshots(&[])), NOBODY);
    assert_eq!(looks.at(1199, later()), NOBODY);
    assert_eq!(looks.at(1200, later()), [2]);
    looks.0.wakes_replay = true;
    let last = || snapshots(&[(1, Some(750)), (4, None)]);
    assert_eq!(looks.at(1300, last()), NOBODY);
    assert_eq!(looks.at(1499, last()), NOBODY);
    assert_eq!(looks.at(1500, last()), [1]);
    for ms in [1600, 9000] {
        assert_eq!(looks.at(ms, snapshots(&[(4, None)])), NOBODY);
    }
}

#[test]
fn a_page_that_is_used_only_briefly_costs_no_other_session() {
    let pin = |at| {
        let mut pin = conflict(Wait::BufferPin, None, vec![session(1, 5, 700, false, 16_000)]);
        pin.standstill.at = Lsn(at);
        pin
    };
    for (patience, limit) in [(Patience::Spent, 200), (Patience::Each, 500)] {
        let mut looks = Looks::new(patience);
        for (ms, at) in [(0, 1), (limit - 1, 1), (1000, 2), (1000 + limit - 1, 2)] {
            assert_eq!(looks.at(ms, pin(at)), NOBODY, "{ms}");
        }
        assert_eq!(looks.at(1000 + limit, pin(2)), [1]);
    }
}

#[test]
fn a_replay_crawls_if_it_gets_past_one_short_query_after_the_other() {
    let mut looks = Looks::new(Patience::Each);
    let mut crawls = |ms, number: u32| {
        let mut wait = lock(number, Some(0));
        wait.standstill.at = Lsn(number.into());
        looks.at(ms, wait);
        looks.0.crawls()
    };
    let series = [(0, 1), (300, 2), (600, 3), (900, 4), (1200, 5)];
    assert_eq!(series.map(|(ms, number)| crawls(ms, number)), [false, false, false, false, true]);
    assert!(!crawls(1300, 5), "this one may be long");
    assert!(!crawls(1700, 5) && !crawls(1750, 6), "it had to be ended");
}
