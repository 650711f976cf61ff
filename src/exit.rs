//! Exit codes. Scripts depend on them.

/// How a command ended. `--help` and `docs/guides/switchover.md` show the same table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Done.
    Done = 0,
    /// Wrong usage or configuration.
    Usage = 2,
    /// An external service did not answer.
    Unreachable = 3,
    /// The checks failed. Nothing was changed.
    Refused = 4,
    /// Another process holds the failover lock.
    Locked = 5,
    /// The failover stopped, and everything was put back.
    PutBack = 6,
    /// The failover stopped, and an operator must act.
    ManualAction = 7,
}

impl Exit {
    /// The table for `--help`.
    pub const TABLE: &'static str = "\
Exit codes:
  0  done
  2  wrong usage or configuration
  3  an external service did not answer
  4  checks failed, nothing touched
  5  lock held elsewhere
  6  stopped, everything put back
  7  stopped, manual action required
with-lock: 1 after an error, 5, or the command's own. status --check: 0 yes, 4 no, 3 not known.";
}

impl From<Exit> for std::process::ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}
