//! The commands that a person can run to repair this node.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_pacemaker::copy::Commands;
use pgcm_system::{shell, streams};
use tokio::time::timeout;

use crate::{
    cib::{Address, Node},
    code::OcfCode,
    context::Agent,
    failure::{Failure, OldData},
    postgres::{
        layout::{self, Copy, Layout, Tools},
        peer,
        slot::slot_name,
    },
};

/// How long the CIB may take to show the primary after an action has failed.
const LAST_LOOK: Duration = Duration::from_secs(1);

/// Completes the commands of a failure.
pub(crate) async fn complete(agent: &Agent, mut failure: Failure) -> Failure {
    let Some(old) = failure.copy.take() else { return failure };
    match copy_commands(agent, old).await {
        Some(copies) => failure.commands.extend(copies),
        None => {
            let keep = "; no other node is known as the primary, so keep this data";
            failure.reason.push_str(keep);
        }
    }
    failure.commands.push(cleanup_command(agent));
    failure
}

/// Prints the commands for `pgcm rebuild`.
pub(crate) async fn print_copy(agent: &Agent) -> Result<OcfCode, Failure> {
    let lines = match primary(agent).await {
        Some(_) => copy_commands(agent, OldData::MayBeDeleted).await,
        None => None,
    };
    let lines = lines.ok_or_else(|| Failure::generic("no other node is known as the primary"))?;
    let commands = Commands { lines, delete: !Layout::of(&agent.parameters.pgdata).keeps_old() };
    let printed = streams::out(commands.json());
    Ok(if printed.is_ok() { OcfCode::Success } else { OcfCode::Generic })
}

/// The commands that replace the data directory with a copy of the primary's.
///
/// Empty if `old` data would have to be deleted, but may not. `None` if there is data, but no other node is the
/// primary: then nothing can replace it, and it may be the newest of the cluster.
async fn copy_commands(agent: &Agent, old: OldData) -> Option<Vec<String>> {
    let layout = Layout::of(&agent.parameters.pgdata);
    if old == OldData::IsKept && !layout.keeps_old() {
        return Some(Vec::new());
    }
    let primary = primary(agent).await;
    if layout.is_filled && primary.is_none() {
        return None;
    }
    let address = primary.as_ref().and_then(|node| node.address(agent.names()));
    let tablespaces = match address {
        Some(address) if !layout.tablespaces.is_empty() => {
            let remote = agent.remote(address, agent.share(6, Duration::from_secs(2)));
            // If it does not answer, they are probably in the same places as here.
            peer::tablespaces(&remote).await.unwrap_or_default()
        }
        _ => Vec::new(),
    };
    let slot = slot_name(&agent.node).ok().filter(|_| agent.parameters.replication_slots);
    let copy = Copy {
        program: &agent.postmaster.program("pg_basebackup"),
        psql: &agent.postmaster.program("psql"),
        slot: slot.as_deref(),
        tablespaces: &tablespaces,
        old: &unused_name(&layout.data),
    };
    let source = agent.backup_conninfo(address.unwrap_or(Address::UNKNOWN));
    Some(layout::replace_commands(&layout, &tools(agent, &source), &copy))
}

/// Another node that is the primary now, if its address is known.
async fn primary(agent: &Agent) -> Option<Node> {
    let cib = timeout(LAST_LOOK, agent.attributes.query()).await.ok()?.ok()?;
    let node = cib.primary_other_than(&agent.node, agent.names())?;
    let is_valid = node.address(agent.names())?.ip.parse::<IpAddr>().is_ok();
    is_valid.then(|| node.clone())
}

/// The commands that rewind this node to the history of the primary at `address`.
pub(crate) fn rewind_commands(agent: &Agent, address: Address<'_>) -> Vec<String> {
    let programs = ["postgres", "pg_rewind"].map(|name| agent.postmaster.program(name));
    let [postgres, pg_rewind] = &programs;
    let commands = layout::rewind_commands(
        &Layout::of(&agent.parameters.pgdata),
        &tools(agent, &agent.open_conninfo(address)),
        [postgres, pg_rewind],
        &agent.parameters.config_file(),
    );
    [commands, vec![cleanup_command(agent)]].concat()
}

/// How to create a standby again from the Postgres at `address`. The slot keeps the WAL meanwhile.
pub(crate) fn rebuild(agent: &Agent, node: &str, address: Address<'_>) -> String {
    let data = agent.parameters.pgdata.display().to_string();
    let program = agent.postmaster.program("pg_basebackup");
    let slot = slot_name(node).unwrap_or_default();
    let upstream = agent.backup_conninfo(address);
    let command = [&program, "-D", &data, "-S", &slot, "-d", &upstream];
    let command = shell::line_as(&agent.parameters.pgdba, &command);
    format!("on {node}, with the resource stopped there, move {data} away and run: {command}")
}

fn tools<'a>(agent: &'a Agent, source: &'a str) -> Tools<'a> {
    Tools { user: &agent.postmaster.user.name, source }
}

/// The command that lets Pacemaker try again.
pub(crate) fn cleanup_command(agent: &Agent) -> String {
    let resource = &agent.parameters.resource;
    shell::line(&["crm_resource", "--cleanup", "--resource", resource, "--node", &agent.node])
}

/// The command that shows the end of a log file.
pub(crate) fn look_command(agent: &Agent, log: &Path) -> String {
    let path = log.display().to_string();
    shell::line_as(&agent.postmaster.user.name, &["tail", "-n", "50", &path])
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
