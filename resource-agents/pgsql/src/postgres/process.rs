//! The state of a data directory's processes.

use pgcm_postgres::pid_file::Phase;

/// Which processes of the data directory are alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Process {
    /// The postmaster is alive and in this phase.
    Running(Option<Phase>),
    /// The postmaster has ended, but some of its backends are still alive.
    Orphans,
    Gone,
}
