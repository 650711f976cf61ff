//! Runs `pg_rewind` so that it can be interrupted at any point.
//!
//! A mark next to the data directory exists from before the first change until all changes are on disk. While
//! the mark exists, the server is never started.

use std::time::Duration;

use pgcm_postgres::lsn::Lsn;
use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::{
    actions::unfinished_start,
    cib::Address,
    code::OcfCode,
    context::{Agent, Failure, OldData},
    postgres::{
        ancestry::Primary,
        control_data::ControlData,
        peer,
        rewind::{Leftover, Mark, leftover, reads_from, sees_one_timeline},
        rewind_files::{RewindFileError, RewindFiles, boot_id},
    },
    rejoin::Need,
};

/// How long the first checkpoint of a new primary may take.
const FIRST_CHECKPOINT: Duration = Duration::from_secs(1800);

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
            files.put_own_back().map_err(|error| Failure::caused_by(&error))?;
            return Ok(Need::Nothing);
        }
        Ok(Some(mark)) => mark,
        Err(error) => return Err(agent.unfinished(&chain(&error).to_string())),
    };
    match leftover(&mark, &boot_id(), control, agent.postmaster.label()) {
        Leftover::Replaced => {
            info!(agent.log, "the data directory was replaced after an interrupted pg_rewind";
                "event" => "agent.rewind.replaced", "mark" => %files.dir().display());
            let done = files.put_own_back().and_then(|()| files.clear());
            done.map_err(|error| Failure::caused_by(&error))?;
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
        Leftover::Lost(why) => Err(agent.unfinished(why)),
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
        return Err(agent.unfinished("there is no primary to repeat it from"));
    };
    if !agent.parameters.rewind {
        return Err(agent.unfinished("the parameter rewind is false"));
    }
    let remote = agent.remote(address, agent.share(6, Duration::from_secs(5)));
    let found = peer::describe(&remote).await;
    let found = found.map_err(|error| agent.unfinished(&chain(&error).to_string()))?;
    if found.system != mark.system || found.position.timeline != mark.source_timeline {
        let why = format!(
            "the primary has moved from timeline {} to {} since",
            mark.source_timeline, found.position.timeline
        );
        return Err(agent.unfinished(&why));
    }
    Ok(())
}

impl Agent {
    /// Rewinds this stopped node to the history of `primary`.
    pub(super) async fn rewind(
        &self,
        control: &ControlData,
        primary: &Primary,
        address: Address<'_>,
    ) -> Result<(), Failure> {
        if control.crashed() || control.was_standby() {
            // pg_rewind needs a cleanly stopped server.
            self.postmaster.recover_alone(self.left() / 2).await?;
        }
        if let Err(error) =
            self.postmaster.offer_archive(self.share(4, Duration::from_secs(60))).await
        {
            warn!(self.log, "cannot read restore_command, so pg_rewind does not ask the archive";
                "event" => "agent.rewind.no_archive", "error" => %chain(&error));
        }
        let files = self.rewind_files();
        let own_failure = |error: RewindFileError| Failure::caused_by(&error);
        files.keep_own().map_err(own_failure)?;
        let is_promoted = primary.position.timeline != control.timeline();
        let Some(from) = self.plan_rewind(address, is_promoted).await? else { return Ok(()) };
        let control = self.postmaster.control_data(self.share(4, Duration::from_secs(10))).await?;
        match files.keep_wal(from, || unfinished_start::is_wanted(self)) {
            Ok(()) => {}
            Err(error @ RewindFileError::NoRoom { .. }) => {
                warn!(self.log, "if this pg_rewind is interrupted, it cannot be repeated";
                    "event" => "agent.rewind.unkept", "error" => %chain(&error));
            }
            Err(error) => return Err(Failure::caused_by(&error)),
        }
        let mark = Mark::new(&boot_id(), &control, primary.position.timeline);
        files.write(&mark).map_err(own_failure)?;
        self.run_rewind(address).await
    }

    /// Returns the position from which `pg_rewind` reads the local WAL, or `None` if it finds nothing to undo.
    ///
    /// `is_promoted` says that the primary is on another timeline. `pg_rewind` does not see that before the first
    /// checkpoint after the promotion.
    async fn plan_rewind(
        &self,
        address: Address<'_>,
        is_promoted: bool,
    ) -> Result<Option<Lsn>, Failure> {
        let source = self.open_conninfo(address);
        let deadline = Instant::now() + FIRST_CHECKPOINT;
        loop {
            let plan = self.postmaster.plan_rewind(&source, self.left() / 3).await;
            let plan = plan.map_err(|error| {
                let why = chain(&error);
                let reason =
                    format!("pg_rewind from {address} is not possible, nothing changed: {why}");
                Failure::new(OcfCode::Generic, reason)
            })?;
            if !(is_promoted && sees_one_timeline(&plan)) || Instant::now() >= deadline {
                return Ok(reads_from(&plan));
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Runs `pg_rewind` under the mark. When this returns, everything is on disk.
    async fn run_rewind(&self, address: Address<'_>) -> Result<(), Failure> {
        if !unfinished_start::is_wanted(self) {
            return Err(self.unfinished("Pacemaker stopped the resource"));
        }
        let source = self.open_conninfo(address);
        if let Err(error) = self.postmaster.rewind(&source, self.left()).await {
            return Err(self.unfinished(&chain(&error).to_string()));
        }
        Ok(())
    }

    /// Repeats an interrupted `pg_rewind`.
    pub(super) async fn repeat_rewind(&self, address: Address<'_>) -> Result<(), Failure> {
        let files = self.rewind_files();
        // The files in the data directory may already be on disk, but those that follow are not.
        if let Ok(Some(mark)) = files.mark() {
            let mark = Mark { boot: boot_id(), ..mark };
            files.write(&mark).map_err(|error| Failure::caused_by(&error))?;
        }
        let put_back = files.put_wal_back(|| unfinished_start::is_wanted(self));
        put_back.map_err(|error| Failure::caused_by(&error))?;
        self.run_rewind(address).await
    }

    /// Writes to disk what `pg_rewind` has changed.
    pub(super) async fn finish_rewind(&self) -> Result<(), Failure> {
        Ok(self.postmaster.sync_all(self.left()).await?)
    }

    pub(crate) fn rewind_files(&self) -> RewindFiles<'_> {
        RewindFiles::beside(&self.parameters.pgdata)
    }

    /// The error that refuses to start after an interrupted `pg_rewind`.
    pub(super) fn unfinished(&self, why: &str) -> Failure {
        Failure::new(
            OcfCode::Generic,
            format!("an unfinished pg_rewind left this node unusable, see `pgcm status`: {why}"),
        )
        .needs_copy(OldData::MayBeDeleted)
    }
}
