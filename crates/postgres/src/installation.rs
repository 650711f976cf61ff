//! Which version of Postgres a server has, and where its programs are.

use std::path::{Path, PathBuf};

use pgcm_system::files;

/// From this version on, Postgres has no `stats_temp_directory`. Debian's is missing after a reboot.
pub const STATISTICS_IN_MEMORY: u32 = 15;

/// The major version in `postgres (PostgreSQL) 17.11 (Debian …)` or in `17`.
pub fn major_version(text: &str) -> Option<u32> {
    let text = text.trim();
    let number = text.split_once("(PostgreSQL) ").map_or(text, |(_, after)| after);
    let digits = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
    number[..digits].parse().ok()
}

/// Debian's directory of the server programs for the version of `pgdata`. Empty if they must be found through PATH.
pub fn find_bindir(pgdata: &Path) -> PathBuf {
    let version = files::read(&pgdata.join("PG_VERSION")).unwrap_or_default();
    let debian = Path::new("/usr/lib/postgresql").join(version.trim()).join("bin");
    if debian.join("postgres").exists() { debian } else { PathBuf::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_from_programs_and_files() {
        for (text, version) in [
            ("postgres (PostgreSQL) 17.11 (Debian 17.11-0+deb13u1)\n", Some(17)),
            ("postgres (PostgreSQL) 18beta1\n", Some(18)),
            ("13\n", Some(13)),
            ("9.6\n", Some(9)),
            ("", None),
        ] {
            assert_eq!(major_version(text), version, "{text}");
        }
    }
}
