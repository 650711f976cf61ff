//! The result of a rolling restart.

use std::fmt;

use serde::Serialize;

use crate::{
    exit::Exit,
    operation::{
        driver::{
            self,
            pipeline::{StepError, StepState},
        },
        restart::plan::{Action, Step},
    },
};

/// The result of a rolling restart.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The word for the result, as in the report of a failover: `done`, `planned`, `refused` and so on.
    pub outcome: &'static str,
    pub exit_code: u8,
    /// When the run began that this one continues.
    pub continues: Option<String>,
    pub steps: Vec<StepReport>,
    /// The primary, as it was seen last.
    pub primary: Option<String>,
    pub duration_ms: u64,
    pub stopped: Option<Halt>,
    pub warnings: Vec<String>,
    #[serde(skip)]
    pub exit: Exit,
}

/// One planned step of a rolling restart, and how far it has come.
#[derive(Debug, Clone, Serialize)]
pub struct StepReport {
    #[serde(flatten)]
    pub step: Step,
    pub state: StepState,
    pub duration_ms: u64,
    pub clients_held_ms: Option<u64>,
}

impl From<Step> for StepReport {
    fn from(step: Step) -> Self {
        Self { step, state: StepState::NotBegun, duration_ms: 0, clients_held_ms: None }
    }
}

/// Why a restart has stopped.
#[derive(Debug, Clone, Serialize)]
pub struct Halt {
    pub reason: String,
    /// What the operator should do. It may be empty.
    pub remedy: String,
    /// The report of the failover that has refused or stopped.
    pub failover: Option<Box<driver::report::Report>>,
    /// The exit code if no step has begun.
    #[serde(skip)]
    pub exit: Exit,
}

impl From<StepError> for Halt {
    fn from(error: StepError) -> Self {
        Self { exit: error.kind.exit(), ..Self::new(error.reason, "") }
    }
}

impl Halt {
    pub(super) fn new(reason: impl Into<String>, remedy: &str) -> Self {
        Self {
            reason: reason.into(),
            remedy: remedy.to_owned(),
            failover: None,
            exit: Exit::Refused,
        }
    }

    /// The halt for an external service that did not answer.
    pub(super) fn unanswered(error: impl std::error::Error) -> Self {
        StepError::unanswered(error).into()
    }

    /// The halt for a failover with this `report`, which has refused or stopped.
    pub(super) fn by(reason: &str, report: driver::report::Report) -> Self {
        Self { exit: report.exit, failover: Some(Box::new(report)), ..Self::new(reason, "") }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        match self.action {
            Action::Restart => write!(f, "restart the standby {node}"),
            Action::Command => write!(f, "run the command for the standby {node}"),
            Action::RestartInPlace => write!(f, "restart the primary {node} in place"),
            Action::Failover => write!(f, "move the primary away from {node}, which restarts it"),
            Action::MoveBack => write!(f, "move the primary back to {node}"),
        }
    }
}
