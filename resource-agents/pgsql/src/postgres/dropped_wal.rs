//! Copies of the WAL that `pg_rewind` has dropped, next to the data directory. Each rewind has a directory there, whose
//! name is its time in milliseconds since 1970.

use std::{
    cmp::Reverse,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_postgres::lsn::Lsn;
use pgcm_system::{
    disk::{free_bytes, total_bytes},
    files,
    span::millis,
    user::Identity,
};

use crate::postgres::{directory, divergent_wal::segment, rewind::needed};

/// The limit for all copies together.
pub(crate) const KEPT_BYTES: u64 = 1 << 30;
/// Older copies are deleted.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// An empty file in a copy that is known to have no commit.
const NO_COMMITS: &str = "no-commits";
/// One of so many parts of the file system stays free.
const SPARE_PARTS: u64 = 10;

/// The directory `DATA.pgcm-dropped` next to the data directory `DATA`.
pub(crate) struct DroppedWal<'a> {
    pgdata: &'a Path,
    dir: PathBuf,
}

impl<'a> DroppedWal<'a> {
    pub(crate) fn beside(pgdata: &'a Path) -> Self {
        Self { pgdata, dir: files::beside(pgdata, ".pgcm-dropped") }
    }

    /// Creates the directory for `user`.
    pub(crate) fn prepare(&self, user: &Identity) -> io::Result<()> {
        directory::create_for(&self.dir, user)
    }

    /// The file in which a rewind leaves its note for the action that finds it finished.
    pub(crate) fn note(&self) -> PathBuf {
        self.dir.join("note")
    }

    /// Copies the history files, and the segments from `from` to the record at `last`. If they exceed `limit` bytes or
    /// the free space, the first ones are kept. Older copies make room, but none with commits does for one without.
    /// Returns the directory, and whether it has all.
    pub(crate) fn keep(
        &self,
        (from, last): (Lsn, Lsn),
        may_have_commits: bool,
        now_unix_ms: u64,
        limit: u64,
    ) -> io::Result<(PathBuf, bool)> {
        let wal = self.pgdata.join("pg_wal");
        let mut dropped = directory::sizes(&wal).unwrap_or_default();
        // Later segments are recycled ones.
        dropped.retain(|(name, size)| {
            needed(name, *size, from) && segment(name, *size).is_none_or(|start| start.lsn <= last)
        });
        dropped.sort_by_key(|(name, size)| segment(name, *size).map(|start| start.lsn));
        let bytes: u64 = dropped.iter().map(|(_, size)| size).sum();
        let protected =
            self.copies().into_iter().filter(|it| it.may_have_commits && !may_have_commits);
        let protected: u64 = protected.map(|copy| copy.bytes).sum();
        let limit = limit.saturating_sub(protected);
        self.delete_old(now_unix_ms, protected + limit.saturating_sub(bytes))?;
        let spare = total_bytes(&self.dir)? / SPARE_PARTS;
        let mut room = limit.min(free_bytes(&self.dir)?.saturating_sub(spare));
        let kept = self.dir.join(now_unix_ms.to_string());
        directory::create(&kept)?;
        if !may_have_commits {
            File::create(kept.join(NO_COMMITS))?;
        }
        let mut is_whole = true;
        for (name, size) in &dropped {
            let Some(left) = room.checked_sub(*size) else {
                is_whole = false;
                break;
            };
            room = left;
            fs::copy(wal.join(name), kept.join(name))?;
            File::open(kept.join(name))?.sync_all()?;
        }
        for dir in [&kept, &self.dir] {
            File::open(dir)?.sync_all()?;
        }
        Ok((kept, is_whole))
    }

    /// Deletes the copies that are too old, and those beyond `limit` bytes: first the ones without commits, and of each
    /// kind first the oldest.
    pub(crate) fn delete_old(&self, now_unix_ms: u64, limit: u64) -> io::Result<()> {
        let mut copies = self.copies();
        copies.sort_unstable_by_key(|copy| Reverse((copy.may_have_commits, copy.made_unix_ms)));
        let mut bytes = 0;
        for copy in copies {
            bytes += copy.bytes;
            if bytes > limit || now_unix_ms.saturating_sub(copy.made_unix_ms) > millis(KEPT_FOR) {
                fs::remove_dir_all(copy.dir)?;
            }
        }
        Ok(())
    }

    fn copies(&self) -> Vec<KeptCopy> {
        let copy = |entry: fs::DirEntry| {
            let dir = entry.path();
            let sizes = directory::sizes(&dir).unwrap_or_default();
            Some(KeptCopy {
                made_unix_ms: entry.file_name().to_str()?.parse().ok()?,
                may_have_commits: !dir.join(NO_COMMITS).exists(),
                bytes: sizes.iter().map(|(_, size)| size).sum(),
                dir,
            })
        };
        fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(copy).collect()
    }
}

/// The WAL that one rewind has dropped.
struct KeptCopy {
    dir: PathBuf,
    made_unix_ms: u64,
    may_have_commits: bool,
    bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn the_wal_after_the_fork_is_kept_within_the_limits_of_size_and_age() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let pgdata = dir.path().join("main");
        fs::create_dir_all(pgdata.join("pg_wal")).expect("created");
        for number in 1..=5 {
            let name = format!("pg_wal/0000000100000000{number:08X}");
            File::create(pgdata.join(name)).and_then(|file| file.set_len(MB)).expect("written");
        }
        let dropped = DroppedWal::beside(&pgdata);
        directory::create(&dropped.dir).expect("created");
        let keep = |may_have_commits, now, limit| {
            let wal = (Lsn(2 * MB + 9), Lsn(4 * MB + 9));
            let (kept, is_whole) = dropped.keep(wal, may_have_commits, now, limit).expect("kept");
            let mut numbers: Vec<_> = directory::sizes(&kept)
                .expect("listed")
                .iter()
                .filter_map(|(name, _)| name.get(23..))
                .map(str::to_owned)
                .collect();
            numbers.sort();
            (numbers.concat(), is_whole)
        };
        let copies =
            || Vec::from_iter((1..=5).filter(|made| dropped.dir.join(made.to_string()).exists()));
        assert_eq!(keep(true, 1, 2 * MB), ("23".to_owned(), false));
        assert_eq!(keep(true, 2, 6 * MB), ("234".to_owned(), true));
        assert_eq!(copies(), [1, 2]);
        assert_eq!(keep(false, 3, 6 * MB), ("2".to_owned(), false));
        assert_eq!(copies(), [1, 2, 3]);
        keep(true, 4, 8 * MB);
        assert_eq!(copies(), [1, 2, 4]);
        keep(true, 5, 6 * MB);
        assert_eq!(copies(), [4, 5]);
        dropped.delete_old(5 + millis(KEPT_FOR), KEPT_BYTES).expect("deleted");
        assert_eq!(copies(), [5]);
    }
}
