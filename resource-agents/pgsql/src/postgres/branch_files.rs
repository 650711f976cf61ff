//! Reads this node's branch from the data directory. The server may run, or be stopped.

use std::time::Duration;

use pgcm_postgres::{
    history::History,
    lsn::{Lsn, Position},
};
use pgcm_system::files::{self, Owner};

use crate::postgres::{
    branch::Timeline,
    control_data::ControlData,
    postmaster::{Postmaster, PostmasterError},
    same_wal::Excerpt,
    timeline::{newest, newest_with_wal},
};

/// How many timelines a branch lists. A node that is further behind counts as one with commits of its own.
const TIMELINES: usize = 32;

/// How many of the newest timelines get a checksum.
const CHECKED: usize = 3;

/// The history file of a timeline that another branch has. Postgres takes no number that has such a file.
const RESERVED: &str = "# Another node began this timeline. Written by ocf:pgcm:pgsql.\n";

impl Postmaster {
    /// The timelines of this node's WAL, oldest first. Without a readable history, the newest one has no ancestors, as
    /// for Postgres. It then has nothing in common with a branch that knows them.
    pub(crate) fn timelines(&self, control: &ControlData) -> Vec<Timeline> {
        let newest = newest_with_wal(&self.pgdata).max(control.timeline());
        let history = History::read(&self.history_file(newest)).unwrap_or_default();
        let mut all = Timeline::all(&history, newest);
        all.drain(..all.len().saturating_sub(TIMELINES));
        for timeline in all.iter_mut().rev().take(CHECKED).filter(|it| it.number > 1) {
            let first = Position { timeline: timeline.number, lsn: timeline.begin };
            let excerpt = Excerpt::of(&self.pgdata, first).ok().flatten();
            timeline.checksum = excerpt.and_then(|excerpt| excerpt.checksum());
        }
        all
    }

    /// The position after the begin of the last record, which is on the last of `timelines`. `known` is an earlier
    /// answer. `None` if it cannot be found.
    pub(crate) async fn end_of_branch(
        &self,
        control: &ControlData,
        timelines: &[Timeline],
        known: Option<Lsn>,
        limit: Duration,
    ) -> Result<Option<Lsn>, PostmasterError> {
        if control.cleanly_stopped_primary() {
            return Ok(Some(Lsn(control.checkpoint.0 + 1)));
        }
        let Some(timeline) = timelines.last() else { return Ok(None) };
        let oldest = control.read_from().max(timeline.begin);
        let near = known.map(|end| Lsn(end.0.saturating_sub(1))).filter(|near| *near > oldest);
        for from in near.into_iter().chain([oldest, timeline.begin]) {
            let last = self.last_record(timeline.number, from, limit).await?;
            // Before the last checkpoint, only damage can stop the reading.
            if let Some(last) = last.filter(|last| *last >= control.redo) {
                return Ok(Some(Lsn(last.0 + 1)));
            }
        }
        Ok(None)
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
