//! A standby that has WAL beyond the end of an older timeline waits forever for the rest of it.

use slog::{info, warn};

use crate::{
    context::Agent,
    failure::Failure,
    postgres::{
        ancestry::Primary,
        control_data::ControlData,
        divergent_wal::{DivergentSegment, beyond, first_segments, may_do_without},
        divergent_wal_files::TailFiles,
        local::State,
    },
};

/// Finds WAL that this running standby has, but has not replayed, beyond the end of an earlier timeline
/// of the primary.
pub(crate) fn received_beyond(
    agent: &Agent,
    state: &State,
    primary: &Primary,
) -> Result<Option<DivergentSegment>, Failure> {
    let found = written_beyond(agent, primary)?;
    Ok(found.into_iter().find(|beyond| state.replayed <= beyond.end && beyond.end < state.position))
}

/// Moves WAL aside that keeps this stopped node from following the primary's history.
pub(crate) fn set_tail_aside(
    agent: &Agent,
    control: &ControlData,
    primary: &Primary,
) -> Result<(), Failure> {
    let files = TailFiles::of(&agent.parameters.pgdata);
    for beyond in written_beyond(agent, primary)? {
        if !may_do_without(control, beyond.end) {
            continue;
        }
        files.set_aside(&beyond)?;
        info!(agent.log, "moved WAL aside that the primary does not have";
            "event" => "agent.rejoin.aside", "segment" => &beyond.name,
            "end" => %beyond.end, "to" => %files.aside.display());
    }
    Ok(())
}

/// Moves empty segments aside that a standby has created for a newer timeline. With them this stopped
/// server would end at every start.
pub(crate) fn set_empty_aside(agent: &Agent) -> Result<(), Failure> {
    let files = TailFiles::of(&agent.parameters.pgdata);
    for segment in first_segments(&files.list()?, &files.begins()?) {
        if files.is_written(&segment)? {
            continue;
        }
        files.set_whole_aside(&segment)?;
        info!(agent.log, "moved an empty segment of a newer timeline aside";
            "event" => "agent.start.empty", "segment" => &segment.name,
            "begin" => %segment.end, "to" => %files.aside.display());
        info!(agent.log, "the same event under its former name";
            "event" => "agent.start.hollow", "segment" => &segment.name,
            "begin" => %segment.end, "to" => %files.aside.display());
    }
    Ok(())
}

/// Moves a segment aside that would end the server during a promotion, or at its start. Logs errors.
///
/// The last primary died just after its own promotion, while this standby still received the first segment of the new
/// timeline. That begins with a copy of older WAL. Postgres prefers it to the older timeline's segment, and does not
/// find the last record there:
/// <https://postgr.es/m/CAGWv16+R5zH0orpRYHESXGdkL2HMXYjWJGR1BfpOMDGhhaZ6bg@mail.gmail.com>
pub(crate) fn set_unfinished_aside(agent: &Agent) {
    if let Err(error) = set_empty_aside(agent) {
        warn!(agent.log, "cannot look for an unfinished segment";
            "event" => "agent.segment.fail", "error" => &error.reason);
    }
}

fn written_beyond(agent: &Agent, primary: &Primary) -> Result<Vec<DivergentSegment>, Failure> {
    let files = TailFiles::of(&agent.parameters.pgdata);
    let mut written = Vec::new();
    for beyond in beyond(&files.list()?, primary) {
        if files.is_written(&beyond)? {
            written.push(beyond);
        }
    }
    Ok(written)
}
