//! Reads a [`Branch`] from the data directory. The server may run, or be stopped.

use std::time::Duration;

use pgcm_postgres::lsn::{Lsn, Position};
use pgcm_system::files::{self, Owner};

use crate::postgres::{
    branch::{Branch, Timeline},
    control_data::ControlData,
    postmaster::{Postmaster, PostmasterError},
    same_wal::Excerpt,
    timeline::{History, newest, newest_with_wal},
};

/// How many timelines a branch lists. A node that is further behind counts as one with commits of its own.
const TIMELINES: usize = 32;

/// How many of the newest timelines get a checksum.
const CHECKED: usize = 3;

/// The history file of a timeline that another branch has. Postgres takes no number that has such a file.
const RESERVED: &str = "# Another node began this timeline. Written by ocf:pgcm:pgsql.\n";

impl Postmaster {
    /// The timelines of this node's WAL, oldest first. Empty if their history cannot be read.
    pub(crate) fn timelines(&self, control: &ControlData) -> Vec<Timeline> {
        // `pg_rewind` removes the history of a timeline that it drops, but leaves its segments.
        let mut later = control.timeline()..=newest_with_wal(&self.pgdata);
        let newest = later.rfind(|timeline| self.history_file(*timeline).exists());
        let newest = newest.unwrap_or(control.timeline());
        let history = match files::read(&self.history_file(newest)) {
            _ if newest == 1 => Some(History::default()),
            read => read.ok().and_then(|text| History::parse(&text)),
        };
        let mut all = history.map(|history| history.timelines(newest)).unwrap_or_default();
        all.drain(..all.len().saturating_sub(TIMELINES));
        for timeline in all.iter_mut().rev().take(CHECKED).filter(|it| it.number > 1) {
            let first = Position { timeline: timeline.number, lsn: timeline.begin };
            let excerpt = Excerpt::of(&self.pgdata, first).ok().flatten();
            timeline.checksum = excerpt.and_then(|excerpt| excerpt.checksum());
        }
        all
    }

    /// The position after the begin of the last record, which is on `timeline`. `known` is an earlier answer. `None` if
    /// it cannot be found.
    pub(crate) async fn end_of_branch(
        &self,
        control: &ControlData,
        timeline: Timeline,
        known: Option<Lsn>,
        limit: Duration,
    ) -> Result<Option<Lsn>, PostmasterError> {
        if control.cleanly_stopped_primary() {
            return Ok(Some(Lsn(control.checkpoint.0 + 1)));
        }
        let oldest = control.read_from().max(timeline.begin);
        let near = known.map(|end| Lsn(end.0.saturating_sub(1))).filter(|near| *near > oldest);
        for from in near.into_iter().chain([oldest, timeline.begin]) {
            if let Some(last) = self.last_record(timeline.number, from, limit).await? {
                return Ok(Some(Lsn(last.0 + 1)));
            }
        }
        Ok(None)
    }

    /// Whether `branch` has a commit or a prepared transaction at `from` or later. Also true if that WAL is gone.
    pub(crate) async fn has_commit(
        &self,
        branch: &Branch,
        from: Lsn,
        limit: Duration,
    ) -> Result<bool, PostmasterError> {
        for (timeline, end) in branch.spans().filter(|(_, end)| *end > from) {
            let until = (end, timeline.number != branch.timeline());
            let start = Position { timeline: timeline.number, lsn: from.max(timeline.begin) };
            if start.lsn < end && self.may_have_commit(start, until, limit).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Makes the next promotion begin a timeline above `highest`. With the number of another branch, `pg_rewind` would
    /// see no difference between the two.
    pub(crate) fn reserve_timelines(&self, highest: u32) -> Result<(), PostmasterError> {
        (newest(&self.pgdata) + 1..=highest).try_for_each(|timeline| {
            files::replace(&self.history_file(timeline), RESERVED, Owner::Writer)
                .map_err(PostmasterError::File)
        })
    }

    /// Undoes [`Self::reserve_timelines`] if no promotion has followed. The server would not start otherwise.
    pub(crate) fn release_timelines(&self) -> Result<(), PostmasterError> {
        for timeline in (2..=newest(&self.pgdata)).rev() {
            if !files::read(&self.history_file(timeline)).is_ok_and(|text| text == RESERVED) {
                break;
            }
            self.remove(&format!("pg_wal/{timeline:08X}.history"))?;
        }
        Ok(())
    }
}
