//! Moves WAL from after the end of a timeline to a place where the server does not see it. Nothing is deleted.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use pgcm_postgres::{history::History, lsn::Lsn};
use pgcm_system::files;

use crate::postgres::{directory, divergent_wal::DivergentSegment};

#[derive(Debug, thiserror::Error)]
#[error("cannot move {path} away; it has WAL from after the end of its timeline")]
pub(crate) struct TailError {
    path: PathBuf,
    source: io::Error,
}

/// The directory `pg_wal` and `pgcm-divergent` in it. The latter is on the same file system, and the server and base
/// backups ignore it.
pub(crate) struct TailFiles {
    wal: PathBuf,
    /// The directory to which segments are moved.
    pub(crate) aside: PathBuf,
}

impl TailFiles {
    pub(crate) fn of(pgdata: &Path) -> Self {
        let wal = pgdata.join("pg_wal");
        Self { aside: wal.join("pgcm-divergent"), wal }
    }

    /// The names and lengths of the files in `pg_wal`.
    pub(crate) fn list(&self) -> Result<Vec<(String, u64)>, TailError> {
        directory::sizes(&self.wal).map_err(|source| failed(&self.wal, source))
    }

    /// The start positions of the timelines whose history files are here, by timeline number.
    pub(crate) fn begins(&self) -> Result<BTreeMap<u32, Lsn>, TailError> {
        let mut begins = BTreeMap::new();
        for (name, _) in self.list()? {
            let Some(id) = name.strip_suffix(".history") else { continue };
            let begin = History::read(&self.wal.join(&name)).and_then(|history| history.begins());
            if let (Ok(timeline), Some(begin)) = (u32::from_str_radix(id, 16), begin) {
                begins.insert(timeline, begin);
            }
        }
        Ok(begins)
    }

    /// Moves the whole segment away.
    pub(crate) fn set_whole_aside(&self, segment: &DivergentSegment) -> Result<(), TailError> {
        self.set_aside(&DivergentSegment { keep: 0, ..segment.clone() })
    }

    /// Whether the file contains data after the part that belongs to the primary's history.
    pub(crate) fn is_written(&self, beyond: &DivergentSegment) -> Result<bool, TailError> {
        let path = self.wal.join(&beyond.name);
        written(&path, beyond.keep).map_err(|source| failed(&path, source))
    }

    /// Moves the segment away. If it begins before the end of its timeline, a copy of that part stays, because
    /// recovery needs it.
    pub(crate) fn set_aside(&self, beyond: &DivergentSegment) -> Result<(), TailError> {
        let path = self.wal.join(&beyond.name);
        self.set_aside_from(&path, beyond).map_err(|source| failed(&path, source))
    }

    fn set_aside_from(&self, path: &Path, beyond: &DivergentSegment) -> io::Result<()> {
        directory::create(&self.aside)?;
        if !fs::symlink_metadata(&self.aside)?.is_dir() {
            return Err(io::Error::new(io::ErrorKind::NotADirectory, "pgcm-divergent is a link"));
        }
        let kept = self.aside.join(&beyond.name);
        if beyond.keep == 0 {
            fs::rename(path, &kept)?;
        } else {
            let part = self.aside.join("part");
            self.copy_part(path, &part, beyond.keep)?;
            // The old file has two names for a moment, so a crash here loses nothing.
            files::remove(&kept)?;
            fs::hard_link(path, &kept)?;
            File::open(&self.aside)?.sync_all()?;
            fs::rename(&part, path)?;
        }
        File::open(&self.aside)?.sync_all()?;
        File::open(&self.wal)?.sync_all()
    }

    /// Writes the first `keep` bytes of `path` to `part`, then zeros up to the original length.
    fn copy_part(&self, path: &Path, part: &Path, keep: u64) -> io::Result<()> {
        let from = File::open(path)?;
        let size = from.metadata()?.len();
        let mut to =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(part)?;
        io::copy(&mut from.take(keep), &mut to)?;
        // Write zeros instead of leaving a hole. The server expects the disk space of its segments to be allocated.
        io::copy(&mut io::repeat(0).take(size.saturating_sub(keep)), &mut to)?;
        to.sync_all()
    }
}

fn written(path: &Path, from: u64) -> io::Result<bool> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(from))?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok(false);
        }
        if buffer[..read].iter().any(|&byte| byte != 0) {
            return Ok(true);
        }
    }
}

fn failed(path: &Path, source: io::Error) -> TailError {
    TailError { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_set_aside_stays_whole_and_its_beginning_stays_in_place() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let wal = dir.path().join("pg_wal");
        fs::create_dir(&wal).expect("created");
        let files = TailFiles::of(dir.path());
        let beyond = |name: &str, keep| DivergentSegment {
            name: name.to_owned(),
            timeline: 1,
            end: Lsn(0),
            keep,
        };
        let (first, second) = (beyond("first", 4), beyond("second", 0));
        // This also works if a file is left from an earlier time.
        for text in ["headtail", "headmore"] {
            fs::write(wal.join("first"), text).expect("written");
            fs::write(wal.join("second"), text).expect("written");
            assert!(files.is_written(&first).expect("readable"));
            files.set_aside(&first).expect("moved");
            files.set_aside(&second).expect("moved");
            assert_eq!(fs::read(wal.join("first")).expect("there"), b"head\0\0\0\0");
            assert!(!files.is_written(&first).expect("readable"), "nothing to do a second time");
            assert!(!wal.join("second").exists());
            for name in ["first", "second"] {
                assert_eq!(fs::read_to_string(files.aside.join(name)).expect("kept"), text);
            }
        }
        assert_eq!(files.list().expect("listed"), [("first".to_owned(), 8)]);
    }
}
