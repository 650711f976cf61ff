//! Checks before a start that all files of the data directory belong to one server.

use std::time::Duration;

use pgcm_system::poll::Poller;
use slog::info;

use crate::{
    context::Agent,
    failure::{Failure, OldData},
    postgres::{backup::unusable, control_data::ControlData, postmaster::PostmasterError},
    repair,
};

/// Reads the control file of a data directory that can be started.
///
/// Refuses a base backup that is unfinished or has lost its label: it would start with inconsistent data.
pub(crate) async fn control(agent: &Agent) -> Result<ControlData, Failure> {
    until_made(agent).await?;
    let data = agent.parameters.pgdata.display();
    if let Some(why) = unusable(agent.postmaster.backup_files()) {
        let reason = format!("{data} is {why}; create it again, `pgcm status` shows the commands");
        return Err(Failure::generic(reason).needs_copy(OldData::MayBeDeleted));
    }
    match agent.postmaster.control_data(agent.left() / 4).await {
        Ok(control) => Ok(control),
        Err(error @ (PostmasterError::ControlDamaged | PostmasterError::Exit { .. })) => {
            let why = pgcm_system::error::chain(&error);
            let reason = format!(
                "{data} is damaged; create it again, `pgcm status` shows the commands: {why}"
            );
            Err(Failure::generic(reason).needs_copy(OldData::MayBeDeleted))
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether the files belong to one server that crashed, so that it can recover in place.
pub(crate) async fn crashed_whole(agent: &Agent) -> bool {
    // During a pg_rewind the control file does not say "crashed", but this check does not rely on that.
    let marked = !matches!(agent.rewind_files().mark(), Ok(None));
    !marked && control(agent).await.is_ok_and(|control| control.crashed())
}

/// Waits for a pg_rewind or pg_basebackup that still writes here, for example because its action was killed.
///
/// A pg_basebackup that was killed leaves a process behind that receives WAL forever.
async fn until_made(agent: &Agent) -> Result<(), Failure> {
    let poller = Poller::new(agent.left() / 3, Duration::from_millis(50));
    let mut logged = false;
    while let Some((program, pid)) = agent.postmaster.running_backup() {
        if !poller.again().await {
            return Err(Failure::generic(format!(
                "{program} (process {pid}) still writes to {}; wait for it, or stop it",
                agent.parameters.pgdata.display()
            ))
            .with(vec![format!("kill {pid}"), repair::cleanup_command(agent)]));
        }
        if !logged {
            info!(agent.log, "waiting for a program that still writes to the data directory";
                "event" => "agent.start.running_backup", "program" => &program, "pid" => pid);
            info!(agent.log, "the same event under its former name";
                "event" => "agent.start.maker", "program" => &program, "pid" => pid);
            logged = true;
        }
    }
    Ok(())
}
