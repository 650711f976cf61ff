//! Keeps the WAL that a rewind drops, and tells supervise of it. If that fails, the rewind continues.

use std::{fs, io};

use pgcm_pacemaker::{
    agent_notes,
    rewind_note::{REWOUND, RewindNote},
};
use pgcm_postgres::lsn::Lsn;
use pgcm_system::{clock, files};
use slog::warn;

use crate::{
    cib::Address,
    context::Agent,
    postgres::{
        branch::Branch,
        control_data::ControlData,
        dropped_wal::{DroppedWal, KEPT_BYTES},
    },
};

fn place(agent: &Agent) -> DroppedWal<'_> {
    DroppedWal::beside(&agent.parameters.pgdata)
}

/// Creates the directory. The process that rewinds may lack the rights for that.
pub(super) fn prepare(agent: &Agent) {
    tolerate(agent, place(agent).prepare(&agent.postmaster.user));
}

/// Copies the WAL from `from` on. The server has stopped cleanly, so `control` has its last record.
pub(super) async fn keep(
    agent: &Agent,
    control: &ControlData,
    from: Lsn,
    primary: Address<'_>,
) -> RewindNote {
    let (timelines, end) = (agent.postmaster.timelines(control), Lsn(control.checkpoint.0 + 1));
    let own = Branch::new(control.system.clone(), timelines, end);
    let has_commit = agent.postmaster.has_commit(&own, from, agent.left() / 4).await;
    let may_have_commits = has_commit.unwrap_or(true);
    let began_unix_ms = clock::unix_ms();
    let kept =
        place(agent).keep((from, control.checkpoint), may_have_commits, began_unix_ms, KEPT_BYTES);
    let kept = tolerate(agent, kept);
    RewindNote {
        began_unix_ms,
        primary: primary.node.to_owned(),
        from: from.to_string(),
        may_have_commits,
        is_whole: kept.as_ref().is_some_and(|(_, is_whole)| *is_whole),
        kept_in: kept.map(|(dir, _)| dir.display().to_string()),
    }
}

/// Leaves `note` for [`announce`]. Call this when the server can no longer start with that WAL.
pub(super) fn leave_note(agent: &Agent, note: &RewindNote) {
    tolerate(agent, fs::write(place(agent).note(), note.json()));
}

/// Passes the note of a finished rewind on to supervise.
pub(super) fn announce(agent: &Agent) {
    let path = place(agent).note();
    let Some(note) = files::recall::<RewindNote>(&path) else { return };
    warn!(agent.log, "pg_rewind has dropped WAL that the primary does not have";
        "event" => "agent.rewind.drop", "from" => &note.from, "kept_in" => &note.kept_in,
        "is_whole" => note.is_whole, "may_have_commits" => note.may_have_commits);
    let (resource, readers) = (&agent.parameters.resource, agent.postmaster.user.gid);
    let noted = agent_notes::keep(&agent.state_dir, resource, REWOUND, &note, readers);
    tolerate(agent, noted.and_then(|()| files::remove(&path)));
}

/// Deletes copies that are too old.
pub(crate) fn expire(agent: &Agent) {
    tolerate(agent, place(agent).delete_old(clock::unix_ms(), u64::MAX));
}

fn tolerate<T>(agent: &Agent, result: io::Result<T>) -> Option<T> {
    let warn = |error: &io::Error| {
        warn!(agent.log, "cannot change the copies of WAL that pg_rewind drops";
            "event" => "agent.rewind.copy", "error" => %error);
    };
    result.inspect_err(warn).ok()
}
