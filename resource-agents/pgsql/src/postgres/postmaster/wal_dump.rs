//! Reads this node's WAL with `pg_waldump`.
//!
//! It always gets the names of its first and last segment. Otherwise it takes the segment size from any file, also from
//! one that is still empty, and fails if the WAL ends with a segment.

use std::{io, os::unix::fs::symlink, path::Path, time::Duration};

use pgcm_postgres::lsn::Lsn;
use pgcm_system::files;
use tokio::time::Instant;

use crate::postgres::{
    branch::{Branch, Timeline},
    divergent_wal::segment,
    divergent_wal_files::TailFiles,
    postmaster::{Postmaster, PostmasterError},
};

/// How many records of transactions are read in a search for a commit.
const SEARCHED: usize = 1000;

/// Each record begins at a multiple of this.
const ALIGNMENT: u64 = 8;

/// Segment files that follow each other without a gap.
#[derive(Debug, PartialEq, Eq)]
struct Segments {
    /// At least one.
    names: Vec<String>,
    last_begin: Lsn,
    end: Lsn,
}

impl Segments {
    /// The segments of the history `timelines` among `files`, from the one that contains `start`.
    ///
    /// The segment in which a timeline begins has a copy of the WAL before that. The older timeline's own file may have
    /// been renamed for the archive.
    fn of(files: &[(String, u64)], timelines: &[Timeline], start: Lsn) -> Option<Self> {
        let wanted = files.iter().filter_map(|(name, size)| {
            let begin = segment(name, *size)?;
            let end = Lsn(begin.lsn.0 + size);
            let timeline = timelines.iter().rfind(|timeline| timeline.begin < end)?;
            (timeline.number == begin.timeline && start < end).then_some((begin.lsn, end, name))
        });
        let mut wanted: Vec<_> = wanted.collect();
        wanted.sort_unstable();
        let mut found = Self { names: Vec::new(), last_begin: start, end: start };
        for (begin, end, name) in wanted {
            if begin > found.end {
                break;
            }
            found.names.push(name.clone());
            (found.last_begin, found.end) = (begin, end);
        }
        (!found.names.is_empty()).then_some(found)
    }

    /// Links them into `dir` under the names of one timeline, because `pg_waldump` does not follow a history.
    fn link(&self, wal: &Path, dir: &Path) -> io::Result<Self> {
        let names: Vec<_> =
            self.names.iter().map(|name| format!("00000001{}", &name[8..])).collect();
        for (name, link) in self.names.iter().zip(&names) {
            symlink(wal.join(name), dir.join(link))?;
        }
        Ok(Self { names, ..*self })
    }

    /// The arguments with which `pg_waldump` reads them in `dir`.
    fn arguments(&self, dir: &Path, start: Lsn) -> Vec<String> {
        let place =
            ["-p".to_owned(), dir.display().to_string(), "-s".to_owned(), start.to_string()];
        let ends = [self.names.first(), self.names.last()];
        place.into_iter().chain(ends.into_iter().flatten().cloned()).collect()
    }
}

impl Postmaster {
    /// Start of the last local WAL record on `timeline`, reading from `start`.
    ///
    /// `None` if the end of the WAL cannot be found.
    pub(crate) async fn last_record(
        &self,
        timeline: u32,
        start: Lsn,
        limit: Duration,
    ) -> Result<Option<Lsn>, PostmasterError> {
        let timeline = Timeline { number: timeline, begin: Lsn(0), checksum: None };
        let Some(segments) = self.segments(&[timeline], start) else { return Ok(None) };
        let (wal, deadline) = (self.pgdata.join("pg_wal"), Instant::now() + limit);
        let dump = async |program: &str, options: &[&str], segments: &Segments, start| {
            let place = segments.arguments(&wal, start);
            let args: Vec<_> =
                options.iter().copied().chain(place.iter().map(String::as_str)).collect();
            self.run_as_user(program, &args, deadline.saturating_duration_since(Instant::now()))
                .await
        };
        // Print statistics instead of records, because the WAL since the last checkpoint can be long.
        let program = self.program("pg_waldump");
        let output = dump(&program, &["-z"], &segments, start).await?;
        if !output.success() {
            return Ok(stopped_at(&output.stderr));
        }
        // The WAL ends with the last segment, as after `archive_timeout`. Then only the records show positions. The last
        // one may begin in an earlier segment.
        let last_line = ["-c", r#"{ "$0" "$@" || echo failed; } | tail -n 1"#, &program];
        for start in [start.max(segments.last_begin), start] {
            let Some(segments) = self.segments(&[timeline], start) else { continue };
            if let Some(last) = position(&dump("sh", &last_line, &segments, start).await?.stdout) {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    /// Whether `branch` has a commit or a prepared transaction at `from` or later. Also true if that WAL cannot be read.
    pub(crate) async fn has_commit(
        &self,
        branch: &Branch,
        from: Lsn,
        limit: Duration,
    ) -> Result<bool, PostmasterError> {
        if from >= branch.end {
            return Ok(false);
        }
        // The end of another branch is one byte after the begin of a record, which may be the last one here too.
        let start = Lsn(from.0 - from.0 % ALIGNMENT);
        let begun = branch.timelines.partition_point(|timeline| timeline.begin < branch.end);
        let segments = self.segments(&branch.timelines[..begun], start);
        let Some(segments) = segments.filter(|it| it.end >= branch.end) else { return Ok(true) };
        let Ok(dir) = files::private_dir() else { return Ok(true) };
        let Ok(links) = segments.link(&self.pgdata.join("pg_wal"), dir.path()) else {
            return Ok(true);
        };
        let (place, most) = (links.arguments(dir.path(), start), SEARCHED.to_string());
        let filter = ["-r", "Transaction", "-n", &most];
        let args: Vec<_> = filter.into_iter().chain(place.iter().map(String::as_str)).collect();
        let output = self.run_as_user(&self.program("pg_waldump"), &args, limit).await?;
        // Damage in the middle of the WAL gives the same message as its end.
        let is_last = |record: Lsn| record.0 + 1 >= branch.end.0;
        let is_read = output.success() || stopped_at(&output.stderr).is_some_and(is_last);
        let is_commit = |record: &str| {
            ["desc: COMMIT", "desc: PREPARE"].iter().any(|kind| record.contains(kind))
                && position(record).is_none_or(|at| at >= from)
        };
        let mut records = output.stdout.lines();
        Ok(!is_read || records.clone().count() >= SEARCHED || records.any(is_commit))
    }

    fn segments(&self, timelines: &[Timeline], start: Lsn) -> Option<Segments> {
        Segments::of(&TailFiles::of(&self.pgdata).list().ok()?, timelines, start)
    }
}

/// Reads where pg_waldump stopped: `error in WAL record at X: invalid ...`. X is the last valid record. No other
/// error of pg_waldump shows where the WAL ends.
fn stopped_at(stderr: &str) -> Option<Lsn> {
    let (_, after) = stderr.rsplit_once("error in WAL record at ")?;
    after.split(':').next()?.parse().ok()
}

/// Where the record begins that pg_waldump has printed as `line`.
fn position(line: &str) -> Option<Lsn> {
    line.split_once("lsn: ")?.1.split(',').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::branch::tests::branch;

    #[test]
    fn the_end_of_wal_is_where_the_dump_stopped() {
        let old = "pg_waldump: fatal: error in WAL record at 0/3000110: invalid record length at \
                   0/3000148: wanted 24, got 0\n";
        assert_eq!(stopped_at(old), Some(Lsn(0x300_0110)));
        let missing = "pg_waldump: error: could not find file \"000000010000000000000004\"";
        assert_eq!(stopped_at(missing), None);
    }

    #[test]
    fn each_segment_comes_from_the_newest_timeline_that_has_begun_in_it() {
        const MB: u64 = 1 << 20;
        let name = |(timeline, number): (u32, u32)| format!("{timeline:08X}{number:016X}");
        let files = [(1, 2), (1, 3), (1, 4), (2, 4), (3, 4), (3, 5), (4, 5), (4, 6), (4, 8)];
        let files = files.map(|file| (name(file), MB));
        let timelines = branch(&[(3, 4 * MB + 80), (4, 6 * MB)], 7 * MB).timelines;
        let expected = Segments {
            names: [(1, 3), (3, 4), (3, 5), (4, 6)].map(name).into(),
            last_begin: Lsn(6 * MB),
            end: Lsn(7 * MB),
        };
        assert_eq!(Segments::of(&files, &timelines, Lsn(3 * MB)), Some(expected));
        assert_eq!(Segments::of(&files, &timelines, Lsn(2 * MB - 8)), None);
    }
}
