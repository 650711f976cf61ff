//! How a stopped node returns to the cluster as a standby. The action `start` uses this.
//!
//! [`data`] checks the data directory. [`judge`] compares the node's history with the primary's. [`rewind`] and
//! [`divergent_wal`] repair what can be repaired. [`background`] does so if it takes long. [`own_commits`] refuses a
//! rewind that may lose commits, and [`dropped_wal`] keeps what a rewind drops.

pub(crate) mod background;
pub(crate) mod data;
pub(crate) mod divergent_wal;
pub(crate) mod dropped_wal;
pub(crate) mod judge;
mod own_commits;
pub(crate) mod rewind;

use std::time::Duration;

use pgcm_system::error::chain;
use slog::warn;

use crate::{
    cib::Address,
    context::Agent,
    failure::Failure,
    postgres::control_data::ControlData,
    rejoin::{judge::needs, rewind::Need},
};

/// Prepares the data directory for a start. `primary` is the address of the current primary.
///
/// Returns the control file. Returns `None` if `pg_rewind` takes longer than this action may wait: then it
/// continues in the background, and a monitor continues the start.
pub(crate) async fn prepare(
    agent: &Agent,
    primary: Option<Address<'_>>,
) -> Result<Option<ControlData>, Failure> {
    let files = agent.rewind_files();
    let mut begun = false;
    loop {
        if !files.in_use() {
            background::report_failure(agent)?;
            agent.postmaster.remove_stale_locks()?;
            let (need, control) = needs(agent, primary).await?;
            // Not earlier: a base backup that still runs would fail if it found that directory.
            make_statistics_directory(agent).await;
            match need {
                Need::Nothing => {
                    files.clear()?;
                    dropped_wal::announce(agent);
                    return Ok(Some(control));
                }
                // pg_rewind found nothing to undo. If it is wrong, Postgres does not follow the primary, and a
                // monitor finds that.
                Need::Rewind(_) if begun && background::has_succeeded(agent) => {
                    dropped_wal::announce(agent);
                    return Ok(Some(control));
                }
                _ if begun => return Err(background::vanished(agent)),
                Need::Rewind(source) => {
                    own_commits::refuse_rewind(agent, &source, primary.unwrap_or_default()).await?;
                    dropped_wal::prepare(agent);
                    background::begin(agent, primary).await?;
                }
                _ => background::begin(agent, primary).await?,
            }
            begun = true;
        }
        if !background::ends(agent).await {
            return Ok(None);
        }
    }
}

/// Creates a directory that older servers need, also before `pg_rewind`. If this fails, Postgres ends and says why.
async fn make_statistics_directory(agent: &Agent) {
    let limit = agent.share(6, Duration::from_secs(3));
    if let Err(error) = agent.postmaster.make_statistics_directory(limit).await {
        warn!(agent.log, "cannot create the directory for statistics";
            "event" => "agent.start.statistics", "error" => %chain(&error));
    }
}
