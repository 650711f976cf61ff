//! Runs `pg_rewind` so that it can be interrupted at any point.
//!
//! A mark next to the data directory exists from before the first change until all changes are on disk. While
//! the mark exists, the server is never started.

use std::time::Duration;

use pgcm_system::{error::chain, poll::Poller, proc::boot_id};
use slog::{info, warn};

use crate::{
    cib::Address,
    context::Agent,
    failure::{Failure, OldData},
    postgres::{
        ancestry::Primary,
        control_data::ControlData,
        peer,
        rewind::{Leftover, Mark, drops_from, leftover, reads_from, sees_one_timeline},
        rewind_files::RewindFileError,
    },
    rejoin::dropped_wal,
    server::unfinished,
    watch,
};

/// How long the first checkpoint of a new primary may take.
const FIRST_CHECKPOINT: Duration = Duration::from_secs(1800);

/// What must be done before the server can follow the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Need {
    Nothing,
    /// `pg_rewind` wrote everything, but was interrupted before all of it was on disk.
    Finish,
    /// An interrupted `pg_rewind` must run again.
    Repeat,
    /// This node has WAL that the primary never had.
    Rewind(Primary),
}

/// Finds out what an interrupted `pg_rewind` needs, if there was one.
///
/// # Errors
/// If the data directory cannot be used any more.
pub(super) async fn interrupted(
    agent: &Agent,
    control: &ControlData,
    primary: Option<Address<'_>>,
) -> Result<Need, Failure> {
    let files = agent.rewind_files();
    let mark = match files.mark() {
        Ok(None) => {
            files.put_own_back()?;
            return Ok(Need::Nothing);
        }
        Ok(Some(mark)) => mark,
        Err(error) => return Err(unusable(&chain(&error).to_string())),
    };
    match leftover(&mark, &boot_id(), control, agent.postmaster.label()) {
        Leftover::Replaced => {
            info!(agent.log, "the data directory was replaced after an interrupted pg_rewind";
                "event" => "agent.rewind.replaced", "mark" => %files.dir().display());
            files.put_own_back()?;
            files.clear()?;
            Ok(Need::Nothing)
        }
        Leftover::Finish => {
            info!(agent.log, "finishing a pg_rewind that was interrupted at its end";
                "event" => "agent.rewind.finish");
            Ok(Need::Finish)
        }
        Leftover::Repeat => {
            refuse_other_source(agent, &mark, primary).await?;
            info!(agent.log, "repeating an interrupted pg_rewind"; "event" => "agent.rewind.repeat",
                "primary" => primary.map(|address| address.ip), "timeline" => mark.source_timeline);
            Ok(Need::Repeat)
        }
        Leftover::Lost(why) => Err(unusable(why)),
    }
}

/// An interrupted `pg_rewind` can only be repeated from the same timeline. The second run must copy everything
/// that the first one copied.
async fn refuse_other_source(
    agent: &Agent,
    mark: &Mark,
    primary: Option<Address<'_>>,
) -> Result<(), Failure> {
    let Some(address) = primary else {
        return Err(unusable("there is no primary to repeat it from"));
    };
    if !agent.parameters.rewind {
        return Err(unusable("the parameter rewind is false"));
    }
    let remote = agent.remote(address, agent.share(6, Duration::from_secs(5)));
    let found = peer::describe(&remote).await;
    let found = found.map_err(|error| unusable(&chain(&error).to_string()))?;
    if found.system != mark.system || found.position.timeline != mark.source_timeline {
        let why = format!(
            "the primary has moved from timeline {} to {} since",
            mark.source_timeline, found.position.timeline
        );
        return Err(unusable(&why));
    }
    Ok(())
}

/// Rewinds this stopped node to the history of `primary`.
pub(super) async fn run(
    agent: &Agent,
    control: &ControlData,
    primary: &Primary,
    address: Address<'_>,
) -> Result<(), Failure> {
    if control.crashed() || control.was_standby() {
        // pg_rewind needs a cleanly stopped server.
        watch::expect_writes(agent);
        agent.postmaster.recover_alone(agent.left() / 2).await?;
    }
    if let Err(error) =
        agent.postmaster.offer_archive(agent.share(4, Duration::from_secs(60))).await
    {
        warn!(agent.log, "cannot read restore_command, so pg_rewind does not ask the archive";
            "event" => "agent.rewind.no_archive", "error" => %chain(&error));
    }
    let files = agent.rewind_files();
    files.keep_own()?;
    let is_promoted = primary.position.timeline != control.timeline();
    let plan = plan_rewind(agent, address, is_promoted).await?;
    let Some(from) = reads_from(&plan) else { return Ok(()) };
    let control = agent.postmaster.control_data(agent.share(4, Duration::from_secs(10))).await?;
    match files.keep_wal(from, || unfinished::is_wanted(agent)) {
        Ok(()) => {}
        Err(error @ RewindFileError::NoRoom { .. }) => {
            warn!(agent.log, "if this pg_rewind is interrupted, it cannot be repeated";
                "event" => "agent.rewind.unkept", "error" => %chain(&error));
        }
        Err(error) => return Err(error.into()),
    }
    let note = dropped_wal::keep(agent, &control, drops_from(&plan).unwrap_or(from), address).await;
    let mark = Mark::new(&boot_id(), &control, primary.position.timeline);
    files.write(&mark)?;
    dropped_wal::leave_note(agent, &note);
    run_rewind(agent, address).await
}

/// Returns what a dry run of `pg_rewind` prints.
///
/// `is_promoted` says that the primary is on another timeline. `pg_rewind` does not see that before the first
/// checkpoint after the promotion.
async fn plan_rewind(
    agent: &Agent,
    address: Address<'_>,
    is_promoted: bool,
) -> Result<String, Failure> {
    let source = agent.open_conninfo(address);
    let poller = Poller::new(FIRST_CHECKPOINT, Duration::from_secs(1));
    loop {
        let plan = agent.postmaster.pg_rewind(&["--dry-run"], &source, agent.left() / 3).await;
        let plan = plan.map_err(|error| {
            let why = chain(&error);
            let reason =
                format!("pg_rewind from {address} is not possible, nothing changed: {why}");
            Failure::generic(reason)
        })?;
        let plan = plan.stdout + &plan.stderr;
        if !(is_promoted && sees_one_timeline(&plan) && poller.again().await) {
            return Ok(plan);
        }
    }
}

/// Runs `pg_rewind` under the mark. When this returns, everything is on disk.
async fn run_rewind(agent: &Agent, address: Address<'_>) -> Result<(), Failure> {
    if !unfinished::is_wanted(agent) {
        return Err(unusable("Pacemaker stopped the resource"));
    }
    let source = agent.open_conninfo(address);
    if let Err(error) = agent.postmaster.pg_rewind(&[], &source, agent.left()).await {
        return Err(unusable(&chain(&error).to_string()));
    }
    Ok(())
}

/// Repeats an interrupted `pg_rewind`.
pub(super) async fn repeat(agent: &Agent, address: Address<'_>) -> Result<(), Failure> {
    let files = agent.rewind_files();
    // The files in the data directory may already be on disk, but those that follow are not.
    if let Ok(Some(mark)) = files.mark() {
        files.write(&Mark { boot: boot_id(), ..mark })?;
    }
    files.put_wal_back(|| unfinished::is_wanted(agent))?;
    run_rewind(agent, address).await
}

/// The error that refuses to start after an interrupted `pg_rewind`.
fn unusable(why: &str) -> Failure {
    Failure::generic(format!(
        "an unfinished pg_rewind left this node unusable, see `pgcm status`: {why}"
    ))
    .needs_copy(OldData::MayBeDeleted)
}
