//! The timelines of which a data directory has files.

use std::{collections::BTreeSet, fs, path::Path};

use pgcm_postgres::control_file::ControlFile;

/// The newest timeline that the server in `pgdata` knows, from its WAL and its history files. 0 if they cannot be read.
pub(crate) fn newest(pgdata: &Path) -> u32 {
    with_history(pgdata).pop_last().unwrap_or(0).max(newest_with_wal(pgdata))
}

/// The newest timeline of which the server in `pgdata` has WAL, or 0.
///
/// `pg_rewind` removes the history of a timeline that it drops, but leaves its segments. Postgres never reads these: it
/// finds timelines after that of its checkpoint only by their history.
pub(crate) fn newest_with_wal(pgdata: &Path) -> u32 {
    let with_segments = timelines(pgdata, |name| (name.len() == 24).then_some(name));
    let checkpoint = ControlFile::read(pgdata).map_or(1, |it| it.checkpoint_timeline);
    let is_known = |it: &u32| *it <= checkpoint || with_history(pgdata).contains(it);
    with_segments.into_iter().rfind(is_known).unwrap_or(0)
}

fn with_history(pgdata: &Path) -> BTreeSet<u32> {
    timelines(pgdata, |name| name.strip_suffix(".history").filter(|id| id.len() == 8))
}

/// `digits` returns the digits in a file's name that begin with the timeline.
fn timelines(pgdata: &Path, digits: impl Fn(&str) -> Option<&str>) -> BTreeSet<u32> {
    let entries = fs::read_dir(pgdata.join("pg_wal")).into_iter().flatten().flatten();
    let timeline = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let digits = digits(&name).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        u32::from_str_radix(&digits[..8], 16).ok()
    };
    entries.filter_map(timeline).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_timeline_may_have_only_a_history_but_not_only_segments() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(newest(dir.path()), 0);
        let wal = dir.path().join("pg_wal");
        fs::create_dir(&wal).expect("created");
        for name in
            ["00000001000000000000000A", "0000000B.history", "archive_status", "RECOVERYXLOG"]
        {
            fs::write(wal.join(name), "").expect("written");
        }
        assert_eq!(newest(dir.path()), 11);
        fs::write(wal.join("0000000C000000000000000A"), "").expect("written");
        assert_eq!((newest(dir.path()), newest_with_wal(dir.path())), (11, 1));
        fs::write(wal.join("0000000C.history"), "").expect("written");
        assert_eq!(newest_with_wal(dir.path()), 12);
    }
}
