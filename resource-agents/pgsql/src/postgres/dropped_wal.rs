//! Copies of the WAL that `pg_rewind` has dropped, next to the data directory. Each rewind has a directory there, whose
//! name is its time in milliseconds since 1970.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_postgres::lsn::Lsn;
use pgcm_system::{
    disk::{free_bytes, total_bytes},
    files,
    root::make_directory_for,
    span::millis,
    user::Identity,
};

use crate::postgres::{divergent_wal::segment, rewind::needed};

/// The limit for all copies together.
pub(crate) const KEPT_BYTES: u64 = 1 << 30;
/// Older copies are deleted.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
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

    /// Creates the directory for `user`. The parent of a mount point usually belongs to root.
    pub(crate) fn prepare(&self, user: &Identity) -> io::Result<()> {
        match make(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                make_directory_for(&self.dir, user.uid, user.gid)
            }
            made => made,
        }
    }

    /// The file in which a rewind leaves its note for the action that finds it finished.
    pub(crate) fn note(&self) -> PathBuf {
        self.dir.join("note")
    }

    /// Copies the history files, and the segments from `from` to the record at `last`. If they exceed `limit` bytes or
    /// the free space, the first ones are kept. Older copies make room. Returns the directory, and whether it has all.
    pub(crate) fn keep(
        &self,
        (from, last): (Lsn, Lsn),
        now_unix_ms: u64,
        limit: u64,
    ) -> io::Result<(PathBuf, bool)> {
        let wal = self.pgdata.join("pg_wal");
        let mut dropped = sizes(&wal);
        // Later segments are recycled ones.
        dropped.retain(|(name, size)| {
            needed(name, *size, from) && segment(name, *size).is_none_or(|start| start.lsn <= last)
        });
        dropped.sort_by_key(|(name, size)| segment(name, *size).map(|start| start.lsn));
        let bytes: u64 = dropped.iter().map(|(_, size)| size).sum();
        self.delete_old(now_unix_ms, limit.saturating_sub(bytes))?;
        let spare = total_bytes(&self.dir)? / SPARE_PARTS;
        let mut room = limit.min(free_bytes(&self.dir)?.saturating_sub(spare));
        let kept = self.dir.join(now_unix_ms.to_string());
        make(&kept)?;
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

    /// Deletes the copies that are too old, and the oldest ones beyond `limit` bytes.
    pub(crate) fn delete_old(&self, now_unix_ms: u64, limit: u64) -> io::Result<()> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut copies: Vec<u64> =
            entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        copies.sort_unstable();
        let mut bytes = 0;
        for made in copies.into_iter().rev() {
            let copy = self.dir.join(made.to_string());
            bytes += sizes(&copy).iter().map(|(_, size)| size).sum::<u64>();
            if bytes > limit || now_unix_ms.saturating_sub(made) > millis(KEPT_FOR) {
                fs::remove_dir_all(copy)?;
            }
        }
        Ok(())
    }
}

fn make(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// The name and the size of each file in `dir`.
fn sizes(dir: &Path) -> Vec<(String, u64)> {
    let size = |entry: fs::DirEntry| {
        let size = entry.metadata().ok().filter(fs::Metadata::is_file)?.len();
        Some((entry.file_name().into_string().ok()?, size))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(size).collect()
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
        make(&dropped.dir).expect("created");
        let keep = |now, limit| {
            let (kept, is_whole) =
                dropped.keep((Lsn(2 * MB + 9), Lsn(4 * MB + 9)), now, limit).expect("kept");
            let mut numbers: Vec<_> =
                sizes(&kept).iter().map(|(name, _)| &name[23..]).map(str::to_owned).collect();
            numbers.sort();
            (numbers.concat(), is_whole)
        };
        let copies = || [1, 2, 3].map(|made| dropped.dir.join(made.to_string()).exists());
        assert_eq!(keep(1, 2 * MB), ("23".to_owned(), false));
        assert_eq!(keep(2, 6 * MB), ("234".to_owned(), true));
        assert_eq!(copies(), [true, true, false]);
        keep(3, 6 * MB);
        assert_eq!(copies(), [false, true, true]);
        dropped.delete_old(3 + millis(KEPT_FOR), KEPT_BYTES).expect("deleted");
        assert_eq!(copies(), [false, false, true]);
    }
}
