//! Reads `postmaster.pid`.

use std::path::{Path, PathBuf};

use pgcm_system::{files, named_enum};

named_enum! {
    /// The state of the postmaster, from the eighth line.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Phase {
        Starting = "starting",
        Stopping = "stopping",
        /// Accepts connections: a primary, or a hot standby.
        Ready = "ready",
        /// Is in recovery, and accepts no connections (`hot_standby = off`).
        Standby = "standby",
    }
}

/// The content of `postmaster.pid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PidFile {
    pub pid: u32,
    /// `None` while the file is incomplete.
    pub phase: Option<Phase>,
}

/// Why a check cannot run in a sidecar.
pub const ELSEWHERE: &str =
    "pgcm does not see the processes or programs of Postgres, which may be in another container";

/// Whether a process of Postgres runs with this number. In another container, the number that Postgres reports stands for
/// another process or for none.
pub fn is_server(pid: u32) -> bool {
    let name = pgcm_system::proc::name(pid).unwrap_or_default();
    // The program can have any name, but only some users may see its directory.
    ["postgres", "postmaster"].contains(&&*name)
        || std::fs::exists(format!("/proc/{pid}/cwd/postmaster.pid")).unwrap_or(false)
}

impl PidFile {
    /// Reads the file in the data directory `pgdata`. It may be out of date.
    pub fn read(pgdata: &Path) -> Option<Self> {
        Self::parse(&files::read(&pgdata.join("postmaster.pid")).ok()?)
    }

    /// The port of the server in `pgdata`, and the first directory of its sockets. `None` if it does not run.
    pub fn listens(pgdata: &Path) -> Option<(u16, Option<PathBuf>)> {
        let text = files::read(&pgdata.join("postmaster.pid")).ok()?;
        let mut lines = text.lines().map(str::trim).skip(3);
        let port = lines.next()?.parse().ok()?;
        Some((port, lines.next().filter(|it| !it.is_empty()).map(|it| pgdata.join(it))))
    }

    /// Reads the text of the file. `None` if it does not start with a process ID.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines().map(str::trim);
        // A standalone backend writes its ID as a negative number.
        let pid = lines.next()?.trim_start_matches('-').parse().ok().filter(|&pid| pid > 1)?;
        let phase = lines.nth(6).and_then(Phase::named);
        Some(Self { pid, phase })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_phase_is_in_the_eighth_line() {
        let text =
            |phase| format!("4711\n/var/lib/pg\n1795205000\n5432\n/tmp\n*\n  1234  56\n{phase}\n");
        for (word, phase) in [
            ("starting", Some(Phase::Starting)),
            ("ready   ", Some(Phase::Ready)),
            ("standby ", Some(Phase::Standby)),
            ("stopping", Some(Phase::Stopping)),
            ("", None),
        ] {
            assert_eq!(PidFile::parse(&text(word)), Some(PidFile { pid: 4711, phase }), "{word}");
        }
    }

    #[test]
    fn a_file_without_a_usable_pid_is_none() {
        for text in ["", "\n", "x\n", "0\n", "1\n"] {
            assert_eq!(PidFile::parse(text), None, "{text:?}");
        }
        assert_eq!(PidFile::parse("-12\n/data\n"), Some(PidFile { pid: 12, phase: None }));
    }
}
