//! Checks before a start that all files of the data directory belong to one server.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::shell;
use slog::info;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cib::{Address, Node},
    code::OcfCode,
    context::{Agent, Failure, OldData},
    postgres::{
        backup::unusable,
        control_data::ControlData,
        layout::{self, Copy, Layout, Tools},
        peer,
        postmaster::PostmasterError,
        slot::slot_name,
    },
};

/// How long the CIB may take to show the primary after an action has failed.
const LAST_LOOK: Duration = Duration::from_secs(1);

/// Reads the control file of a data directory that can be started.
///
/// Refuses a base backup that is unfinished or has lost its label: it would start with inconsistent data.
pub(crate) async fn control(agent: &Agent) -> Result<ControlData, Failure> {
    until_made(agent).await?;
    let data = agent.parameters.pgdata.display();
    if let Some(why) = unusable(agent.postmaster.backup_files()) {
        let reason = format!("{data} is {why}; create it again, `pgcm status` shows the commands");
        return Err(Failure::new(OcfCode::Generic, reason).needs_copy(OldData::MayBeDeleted));
    }
    match agent.postmaster.control_data(agent.left() / 4).await {
        Ok(control) => Ok(control),
        Err(error @ (PostmasterError::ControlDamaged | PostmasterError::Exit { .. })) => {
            let why = pgcm_system::error::chain(&error);
            let reason = format!(
                "{data} is damaged; create it again, `pgcm status` shows the commands: {why}"
            );
            Err(Failure::new(OcfCode::Generic, reason).needs_copy(OldData::MayBeDeleted))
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
    let deadline = Instant::now() + agent.left() / 3;
    let mut logged = false;
    while let Some((program, pid)) = agent.postmaster.running_backup() {
        if Instant::now() >= deadline {
            return Err(Failure::new(
                OcfCode::Generic,
                format!(
                    "{program} (process {pid}) still writes to {}; wait for it, or stop it",
                    agent.parameters.pgdata.display()
                ),
            )
            .with(vec![format!("kill {pid}"), agent.cleanup_command()]));
        }
        if !logged {
            info!(agent.log, "waiting for a program that still writes to the data directory";
                "event" => "agent.start.running_backup", "program" => &program, "pid" => pid);
            info!(agent.log, "the same event under its former name";
                "event" => "agent.start.maker", "program" => &program, "pid" => pid);
            logged = true;
        }
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

impl Agent {
    /// The commands that replace the data directory with a copy of the primary's.
    ///
    /// Empty if `old` data would have to be deleted, but may not. `None` if there is data, but no other node is the
    /// primary: then nothing can replace it, and it may be the newest of the cluster.
    pub(crate) async fn copy_commands(&self, old: OldData) -> Option<Vec<String>> {
        let layout = Layout::of(&self.parameters.pgdata);
        if old == OldData::IsKept && !layout.keeps_old() {
            return Some(Vec::new());
        }
        let primary = self.primary().await;
        if layout.is_filled && primary.is_none() {
            return None;
        }
        let address = primary.as_ref().and_then(|node| node.address(self.names()));
        let tablespaces = match address {
            Some(address) if !layout.tablespaces.is_empty() => {
                let remote = self.remote(address, self.share(6, Duration::from_secs(2)));
                // If it does not answer, they are probably in the same places as here.
                peer::tablespaces(&remote).await.unwrap_or_default()
            }
            _ => Vec::new(),
        };
        let slot = slot_name(&self.node).ok().filter(|_| self.parameters.replication_slots);
        let copy = Copy {
            program: &self.postmaster.program("pg_basebackup"),
            psql: &self.postmaster.program("psql"),
            slot: slot.as_deref(),
            tablespaces: &tablespaces,
            old: &unused_name(&layout.data),
        };
        let source = self.backup_conninfo(address.unwrap_or(Address::UNKNOWN));
        Some(layout::replace_commands(&layout, &self.tools(&source), &copy))
    }

    /// Another node that is the primary now, if its address is known.
    async fn primary(&self) -> Option<Node> {
        let cib = timeout(LAST_LOOK, self.attributes.query()).await.ok()?.ok()?;
        let node = cib.primary_other_than(&self.node, self.names())?;
        let is_valid = node.address(self.names())?.ip.parse::<IpAddr>().is_ok();
        is_valid.then(|| node.clone())
    }

    /// The commands that rewind this node to the history of the primary at `address`.
    pub(super) fn rewind_commands(&self, address: Address<'_>) -> Vec<String> {
        let programs = ["postgres", "pg_rewind"].map(|name| self.postmaster.program(name));
        let [postgres, pg_rewind] = &programs;
        let commands = layout::rewind_commands(
            &Layout::of(&self.parameters.pgdata),
            &self.tools(&self.open_conninfo(address)),
            [postgres, pg_rewind],
            &self.parameters.config_file(),
        );
        [commands, vec![self.cleanup_command()]].concat()
    }

    fn tools<'a>(&'a self, source: &'a str) -> Tools<'a> {
        Tools { user: &self.postmaster.user.name, source }
    }

    /// The command that lets Pacemaker try again.
    pub(crate) fn cleanup_command(&self) -> String {
        let resource = &self.parameters.resource;
        shell::line(&["crm_resource", "--cleanup", "--resource", resource, "--node", &self.node])
    }

    /// The command that shows the end of a log file.
    pub(crate) fn look_command(&self, log: &Path) -> String {
        let path = log.display().to_string();
        shell::line_as(&self.postmaster.user.name, &["tail", "-n", "50", &path])
    }
}

/// A new name for the old data directory.
fn unused_name(data: &Path) -> PathBuf {
    let name = data.file_name().unwrap_or_default().to_string_lossy();
    let mut names = (1..).map(|number| match number {
        1 => data.with_file_name(format!("{name}.old")),
        _ => data.with_file_name(format!("{name}.old{number}")),
    });
    names.find(|path| !path.exists()).unwrap_or_default()
}
