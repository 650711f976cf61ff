//! A Postgres server: its WAL, its timelines, and the standbys that it waits for.

use pgcm_postgres::lsn::{Lsn, Position};

use crate::postgres::{branch::Timeline, quorum::SyncName};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Stopped,
    Standby,
    Primary,
}

/// WAL that is on disk. Every record has a number of its own, so two histories can be compared.
#[derive(Debug, Clone)]
pub(super) struct Wal {
    pub(super) records: Vec<u32>,
    /// Each timeline of this history, with the position where it began.
    timelines: Vec<(u32, usize)>,
    /// The newest timeline whose history file is here.
    newest: u32,
}

impl Wal {
    pub(super) fn end(&self) -> usize {
        self.records.len()
    }

    pub(super) fn timeline(&self) -> u32 {
        self.timelines.last().map_or(0, |&(timeline, _)| timeline)
    }

    pub(super) fn position(&self) -> Position {
        Position { timeline: self.timeline(), lsn: Lsn(self.end() as u64) }
    }

    /// The newest timeline that is known here.
    pub(super) fn newest(&self) -> u32 {
        self.newest.max(self.timeline())
    }

    /// All timelines. The number of the first record is the checksum.
    pub(super) fn history(&self) -> Vec<Timeline> {
        let timeline = |&(number, begin): &(u32, usize)| Timeline {
            number,
            begin: Lsn(begin as u64),
            checksum: self.records.get(begin).copied(),
        };
        self.timelines.iter().map(timeline).collect()
    }

    /// Makes the next timeline higher than `timeline`.
    pub(super) fn reserve(&mut self, timeline: u32) {
        self.newest = self.newest.max(timeline);
    }

    /// Begins a timeline, as a promotion does: with the first number that has no history file here.
    pub(super) fn branch(&mut self) {
        self.newest = self.newest() + 1;
        self.timelines.push((self.newest, self.end()));
    }

    /// Copies up to `limit` records from `upstream`. Returns whether everything is here then.
    pub(super) fn copy(&mut self, upstream: &Self, limit: usize) -> bool {
        let Some((end, next)) = upstream.after(self) else { return false };
        self.newest = self.newest.max(upstream.timeline());
        let until = end.min(self.end().saturating_add(limit));
        self.records.extend_from_slice(&upstream.records[self.end()..until]);
        if self.end() == end {
            self.timelines.extend(next);
        }
        self.position() == upstream.position()
    }

    /// Whether Postgres lets this server follow `upstream`. It compares positions, not content.
    pub(super) fn can_follow(&self, upstream: &Self) -> bool {
        upstream.after(self).is_some()
    }

    /// Whether `upstream` has another timeline with the number of the newest one here. The agent compares their first
    /// records, because after a split both can begin at the same position.
    pub(super) fn is_split_from(&self, upstream: &Self) -> bool {
        let Some(&(timeline, begin)) = self.timelines.last() else { return false };
        let other = upstream.records.get(begin);
        upstream.timelines.iter().any(|&(known, _)| known == timeline)
            && other.is_some()
            && self.records.get(begin).is_some_and(|own| Some(own) != other)
    }

    /// Where this history leaves the timeline of `standby`, and for which one.
    fn after(&self, standby: &Self) -> Option<(usize, Option<(u32, usize)>)> {
        let known = self.timelines.iter().position(|&(id, _)| id == standby.timeline())?;
        let next = self.timelines.get(known + 1).copied();
        let end = next.map_or(self.end(), |(_, begin)| begin);
        (standby.end() <= end).then_some((end, next))
    }
}

#[derive(Debug, Clone)]
pub(super) struct Server {
    pub(super) wal: Wal,
    pub(super) role: Role,
    /// The node that a standby follows.
    pub(super) upstream: Option<usize>,
    /// The node that a standby follows if its primary does not accept it.
    pub(super) candidate: Option<usize>,
    /// How far this standby has confirmed its WAL to its upstream. `None` if it does not stream.
    pub(super) confirmed: Option<usize>,
    /// No upstream accepts this standby now.
    pub(super) is_refused: bool,
    /// The standbys that commits wait for. Until the server has settled, some processes use an older setting than
    /// the last.
    pub(super) waits_for: Vec<SyncName>,
    /// Clients have reached this server since it became the primary.
    pub(super) has_clients: bool,
    /// Every commit up to here was acknowledged.
    pub(super) acknowledged: usize,
    /// How often it was started.
    pub(super) run: u64,
    pub(super) has_our_options: bool,
    pub(super) has_standby_signal: bool,
    /// `ALTER SYSTEM` lets commits wait for no standby.
    pub(super) is_overridden: bool,
    pub(super) is_promoted_by_hand: bool,
}

impl Server {
    pub(super) fn new() -> Self {
        Self {
            wal: Wal { records: vec![0], timelines: vec![(1, 0)], newest: 1 },
            role: Role::Stopped,
            upstream: None,
            candidate: None,
            confirmed: None,
            is_refused: false,
            waits_for: vec![SyncName::None],
            has_clients: false,
            acknowledged: 0,
            run: 0,
            has_our_options: true,
            has_standby_signal: true,
            is_overridden: false,
            is_promoted_by_hand: false,
        }
    }

    pub(super) fn setting(&self) -> &SyncName {
        if self.is_overridden {
            &SyncName::None
        } else {
            self.waits_for.last().expect("never empty")
        }
    }

    pub(super) fn stop(&mut self) {
        self.role = Role::Stopped;
        self.has_clients = false;
        self.confirmed = None;
    }

    pub(super) fn follow(&mut self, upstream: Option<usize>) {
        if self.upstream != upstream {
            self.upstream = upstream;
            self.confirmed = None;
        }
    }
}
