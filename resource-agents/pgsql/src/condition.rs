//! The state of a server, from its files and, if it answers, from SQL.

use pgcm_postgres::pid_file::Phase;

use crate::{code::OcfCode, postgres::postmaster::Process};

/// The server's answer when it is asked for its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Primary,
    Standby,
    /// It did not answer in time, or all connection slots are in use.
    Busy,
}

/// The server's condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Stopped,
    /// Backends run without a postmaster: the server is neither running nor stopped.
    Orphaned,
    Primary,
    Standby,
    /// Starting as a standby, not accepting connections yet.
    StartingStandby,
    /// Starting as a primary: a crash recovery that the agent does not control.
    StartingPrimary,
    /// Shutting down.
    Stopping,
}

/// Determines the condition. If SQL answers, its answer counts. Otherwise the server keeps the role that its
/// files show, because a busy server is not a dead one.
pub(crate) fn condition(process: Process, answer: Answer, standby_signal: bool) -> Condition {
    let phase = match process {
        Process::Gone => return Condition::Stopped,
        Process::Orphans => return Condition::Orphaned,
        Process::Running(phase) => phase,
    };
    match (answer, phase) {
        (Answer::Primary, _) => Condition::Primary,
        (Answer::Standby, _) => Condition::Standby,
        (Answer::Busy, Some(Phase::Ready)) => Condition::Primary,
        (Answer::Busy, Some(Phase::Standby)) => Condition::Standby,
        (Answer::Busy, Some(Phase::Stopping)) => Condition::Stopping,
        (Answer::Busy, Some(Phase::Starting) | None) if standby_signal => {
            Condition::StartingStandby
        }
        (Answer::Busy, Some(Phase::Starting) | None) => Condition::StartingPrimary,
    }
}

/// Returns the monitor's code for a condition.
///
/// A server that stops by itself counts as failed, so that Pacemaker stops it properly.
pub(crate) fn monitor_code(condition: Condition) -> OcfCode {
    match condition {
        Condition::Stopped => OcfCode::NotRunning,
        Condition::Primary | Condition::StartingPrimary => OcfCode::RunningPromoted,
        Condition::Standby | Condition::StartingStandby => OcfCode::Success,
        Condition::Orphaned | Condition::Stopping => OcfCode::Generic,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_server_keeps_its_role() {
        for (phase, standby_signal, code) in [
            (Some(Phase::Ready), false, OcfCode::RunningPromoted),
            (Some(Phase::Ready), true, OcfCode::RunningPromoted),
            (Some(Phase::Standby), true, OcfCode::Success),
            (Some(Phase::Starting), true, OcfCode::Success),
            (None, true, OcfCode::Success),
            (Some(Phase::Starting), false, OcfCode::RunningPromoted),
            (Some(Phase::Stopping), false, OcfCode::Generic),
        ] {
            let condition = condition(Process::Running(phase), Answer::Busy, standby_signal);
            assert_eq!(monitor_code(condition), code, "{phase:?} {standby_signal}");
        }
    }

    #[test]
    fn an_answer_outweighs_the_files() {
        let running = Process::Running(Some(Phase::Standby));
        assert_eq!(condition(running, Answer::Primary, true), Condition::Primary);
        let running = Process::Running(Some(Phase::Ready));
        assert_eq!(condition(running, Answer::Standby, false), Condition::Standby);
    }

    #[test]
    fn orphans_are_neither_running_nor_stopped() {
        let code = |process| monitor_code(condition(process, Answer::Busy, false));
        assert_eq!(code(Process::Orphans), OcfCode::Generic);
        assert_eq!(code(Process::Gone), OcfCode::NotRunning);
    }
}
