//! Why an action failed, and what a person can do.

use std::error::Error;

use pgcm_postgres::local::SqlError;
use pgcm_system::{command::CommandError, error::chain};

use crate::{
    cib::attributes::AttributeError,
    code::OcfCode,
    postgres::{
        divergent_wal_files::TailError, postmaster::PostmasterError, rewind_files::RewindFileError,
    },
};

/// Why an action failed, and the exit code for Pacemaker.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: OcfCode,
    /// One sentence. Pacemaker shows its first 128 bytes, so the important words come first.
    pub(crate) reason: String,
    /// Commands that a person can run, in order. They appear in the log and in `pgcm status`.
    pub(crate) commands: Vec<String>,
    /// Whether the data directory must be replaced by a copy of the primary's. `commands` then only come first.
    pub(crate) copy: Option<OldData>,
    /// Whether this says nothing about the server: something was slow, or Pacemaker did not answer. A monitor does not
    /// fail because of that.
    pub(crate) is_passing: bool,
}

/// What may happen to data that is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldData {
    /// It is useless once there is a primary.
    MayBeDeleted,
    /// It may be of value, so no command may delete it.
    IsKept,
}

impl Failure {
    pub(crate) fn new(code: OcfCode, reason: impl Into<String>) -> Self {
        Self { code, reason: reason.into(), commands: Vec::new(), copy: None, is_passing: false }
    }

    /// A failure after which Pacemaker recovers the resource, here or on another node.
    pub(crate) fn generic(reason: impl Into<String>) -> Self {
        Self::new(OcfCode::Generic, reason)
    }

    /// Adds `commands`.
    pub(crate) fn with(self, commands: Vec<String>) -> Self {
        Self { commands, ..self }
    }

    /// Adds the commands that replace the data directory with a copy of the primary's, if that is safe.
    pub(crate) fn needs_copy(self, old: OldData) -> Self {
        Self { copy: Some(old), ..self }
    }

    pub(crate) fn caused_by(error: &dyn Error) -> Self {
        Self::generic(chain(error).to_string())
    }
}

impl From<PostmasterError> for Failure {
    fn from(error: PostmasterError) -> Self {
        let is_passing = matches!(error, PostmasterError::Command(CommandError::TimedOut { .. }));
        Self { is_passing, ..Self::caused_by(&error) }
    }
}

impl From<AttributeError> for Failure {
    fn from(error: AttributeError) -> Self {
        Self { is_passing: true, ..Self::caused_by(&error) }
    }
}

impl From<SqlError> for Failure {
    fn from(error: SqlError) -> Self {
        Self { is_passing: error.is_late(), ..Self::caused_by(&error) }
    }
}

impl From<RewindFileError> for Failure {
    fn from(error: RewindFileError) -> Self {
        Self::caused_by(&error)
    }
}

impl From<TailError> for Failure {
    fn from(error: TailError) -> Self {
        Self::caused_by(&error)
    }
}
