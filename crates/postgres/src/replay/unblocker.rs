//! Decides, from one look at a waiting replay to the next, which transactions must end. No IO.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use crate::replay::conflict::{Conflict, Session, Standstill, Wait};

/// A query that is in the way may end by itself within this time.
const PATIENCE: Duration = Duration::from_millis(500);
/// Unless a signal wakes it, the replay looks only once a second whether the transactions with old snapshots have ended.
const LOOKS_AGAIN: Duration = Duration::from_millis(1100);
/// A replay that was woken goes on within this time, if nobody is in its way.
const GOES_ON: Duration = Duration::from_millis(200);
/// So many waits in a row are a series.
const SERIES: u32 = 3;

/// Which transactions get time to end by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// Each one gets half a second from the first look that sees it. For a replay that no client waits for.
    Each,
    /// Those that are younger than half a second, until the replay has waited that long in all. For a promotion.
    Shared,
    /// No transaction gets time.
    Spent,
}

/// Remembers the looks at one replay.
#[derive(Debug)]
pub struct Unblocker {
    pub(crate) patience: Patience,
    /// Whether each look ends with a signal to the replay.
    pub(super) wakes_replay: bool,
    /// When each open transaction was first seen, by its virtual ID.
    first_seen: HashMap<String, Instant>,
    /// The last look, if the replay waited then.
    last_look: Option<(Instant, Standstill)>,
    /// How often the replay has gone on by itself since a session had to end.
    steps: u32,
    waited: Duration,
    case: Option<Case>,
    /// Process IDs.
    ended: HashSet<i32>,
}

/// What is known about one standstill.
#[derive(Debug)]
struct Case {
    standstill: Standstill,
    began: Instant,
    /// The transactions that may be in the way, and whether that was proven.
    listed: HashMap<String, bool>,
    /// When a cause of this standstill was last seen, or a possible one has ended.
    explained: Instant,
}

impl Case {
    fn new(conflict: &Conflict, now: Instant) -> Self {
        Self { standstill: conflict.standstill, began: now, listed: list(conflict), explained: now }
    }

    fn update(&mut self, conflict: &Conflict, now: Instant) {
        let open = list(conflict);
        if self.standstill.wait == Wait::Snapshot {
            // The replay lists the transactions once, and waits for their end even if they drop their snapshots.
            if self.listed.extract_if(|id, _| !open.contains_key(id)).count() > 0 {
                self.explained = now;
            }
        } else {
            self.listed = open;
        }
        for session in conflict.proven() {
            self.listed
                .entry(session.transaction.clone())
                .and_modify(|is_proven| *is_proven = true);
        }
    }
}

fn list(conflict: &Conflict) -> HashMap<String, bool> {
    conflict.sessions.iter().map(|session| (session.transaction.clone(), false)).collect()
}

impl Unblocker {
    #[must_use]
    pub fn new(patience: Patience) -> Self {
        let (first_seen, ended) = Default::default();
        Self {
            patience,
            wakes_replay: false,
            first_seen,
            last_look: None,
            steps: 0,
            waited: Duration::ZERO,
            case: None,
            ended,
        }
    }

    /// How long the replay has been seen waiting, in all.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// Whether the replay waits for one short query after the other. Patience does not end such a series.
    pub(crate) fn crawls(&self) -> bool {
        let is_stuck = |(look, at)| {
            self.case.as_ref().is_some_and(|it| it.standstill == at && it.began < look)
        };
        self.steps >= SERIES && self.waited >= 2 * PATIENCE && !self.last_look.is_some_and(is_stuck)
    }

    pub(super) fn sees_no_wait(&mut self) {
        self.last_look = None;
    }

    /// Returns false if that session was ended before. It can take longer to go than the next look takes to come.
    pub(super) fn note_end(&mut self, pid: i32) -> bool {
        self.ended.insert(pid)
    }

    /// The sessions to end now.
    pub(super) fn choose(&mut self, mut conflict: Conflict, now: Instant) -> Vec<Session> {
        if let Some((last, standstill)) = self.last_look.replace((now, conflict.standstill)) {
            self.waited += now - last;
            self.steps += u32::from(standstill != conflict.standstill);
        }
        if conflict.sessions.is_empty() {
            // This look was too early or too late to show anything.
            return Vec::new();
        }
        self.date(&mut conflict.sessions, now);
        let same = self.case.take().filter(|case| case.standstill == conflict.standstill);
        let mut case = same.unwrap_or_else(|| Case::new(&conflict, now));
        case.update(&conflict, now);
        let is_proven = |session: &&Session| case.listed.get(&session.transaction) == Some(&true);
        let mut chosen: Vec<_> = conflict.sessions.iter().filter(is_proven).collect();
        let has_proof = !chosen.is_empty();
        if !has_proof {
            chosen.extend(self.guess(&conflict, &case, now));
        }
        chosen.retain(|session| !self.spares(session, &case, now));
        if has_proof || !chosen.is_empty() {
            case.explained = now;
        }
        if !chosen.is_empty() {
            self.steps = 0;
        }
        self.case = Some(case);
        chosen.into_iter().cloned().collect()
    }

    /// Notes new transactions, and puts the oldest first. If Postgres does not show when a transaction began, its age
    /// counts from the first look that saw it.
    fn date(&mut self, sessions: &mut [Session], now: Instant) {
        let earlier = std::mem::take(&mut self.first_seen);
        for session in &mut *sessions {
            let first_seen = earlier.get(&session.transaction).copied().unwrap_or(now);
            self.first_seen.insert(session.transaction.clone(), first_seen);
            if !session.has_start {
                session.who.age_ms = (now - first_seen).as_millis().try_into().unwrap_or(u64::MAX);
            }
        }
        sessions.sort_by_key(|session| Reverse(session.who.age_ms));
    }

    /// The most likely cause of a standstill, once the replay would have noticed that the last known cause is gone.
    fn guess<'a>(&self, conflict: &'a Conflict, case: &Case, now: Instant) -> Option<&'a Session> {
        // Postgres itself wakes a replay that waits for a page.
        let sleeps = case.standstill.wait == Wait::Snapshot && !self.wakes_replay;
        let has_noticed = now - case.explained >= if sleeps { LOOKS_AGAIN } else { GOES_ON };
        let mut suspects = conflict.suspects().into_iter();
        suspects.find(|it| has_noticed && case.listed.contains_key(&it.transaction))
    }

    fn spares(&self, session: &Session, case: &Case, now: Instant) -> bool {
        match self.patience {
            // Nothing shows who uses a page, so it may be a younger query than this one.
            Patience::Each
                if case.standstill.wait == Wait::BufferPin && now - case.began < PATIENCE =>
            {
                true
            }
            Patience::Each => now - self.first_seen[&session.transaction] < PATIENCE,
            Patience::Shared => {
                Duration::from_millis(session.who.age_ms).max(self.waited) < PATIENCE
            }
            Patience::Spent => false,
        }
    }
}

#[cfg(test)]
mod tests;
