//! The timelines of which a data directory has files.

use std::{fs, path::Path};

/// The newest timeline that the server in `pgdata` knows, from its WAL and its history files. 0 if they cannot be read.
pub(crate) fn newest(pgdata: &Path) -> u32 {
    newest_of(pgdata, |name| name.strip_suffix(".history").filter(|id| id.len() == 8))
        .max(newest_with_wal(pgdata))
}

/// The newest timeline of which the server in `pgdata` has WAL, or 0.
pub(crate) fn newest_with_wal(pgdata: &Path) -> u32 {
    newest_of(pgdata, |name| (name.len() == 24).then_some(name))
}

/// `digits` returns the digits in a file's name that begin with the timeline.
fn newest_of(pgdata: &Path, digits: impl Fn(&str) -> Option<&str>) -> u32 {
    let entries = fs::read_dir(pgdata.join("pg_wal")).into_iter().flatten().flatten();
    let timeline = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let digits = digits(&name).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        u32::from_str_radix(&digits[..8], 16).ok()
    };
    entries.filter_map(timeline).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_timeline_may_have_only_a_history() {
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
    }
}
