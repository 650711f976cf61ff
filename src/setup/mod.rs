//! Adds pgcm to a machine of a running cluster, and removes it again. It all runs as root.
//!
//! [`init`], [`join`] and [`later`] only look, and make a [`plan::Plan`]. [`apply`] first writes a [`record::Record`] of all that it
//! will change. So [`undo`] can put the machine back after an error, after a kill, and for [`leave`].

pub(crate) mod apply;
pub mod error;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod later;
pub(crate) mod leave;
pub(crate) mod listing;
mod node;
pub mod owners;
pub(crate) mod plan;
mod pooler;
pub mod record;
pub(crate) mod restore;
mod store_access;
pub(crate) mod undo;
mod units;
pub mod upgrade;

use std::{fs::File, path::PathBuf, sync::Arc, time::Duration};

use nix::{
    fcntl::{Flock, FlockArg},
    unistd::geteuid,
};

use crate::{
    config::Config,
    machine::{place, systemd},
    model::Attempt,
    setup::error::SetupError,
    store::{
        Store,
        lock::{Lock, LockOptions},
    },
    wiring,
};

/// How long a command waits for the failover lock. Another machine may be joining or leaving.
const LOCK_WAIT: Duration = Duration::from_secs(60);

/// What the operator has said on the command line.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetupOptions {
    /// The value of `--config-file`.
    pub file: Option<PathBuf>,
    /// Databases of PgBouncer that lead to the primary, although pgcm cannot see that.
    pub databases: Vec<String>,
    /// The password of PgBouncer's `auth_user`.
    pub auth_password: Option<String>,
}

/// For commands that change the data of this node. Gives `config` the name of the node.
pub(crate) fn as_root_on_node(config: &mut Config) -> Result<(), SetupError> {
    if !geteuid().is_root() || !config.postgres.host.is_empty() {
        return Err(SetupError::NotRootOnNode);
    }
    config.node.name = wiring::node_name(config)?;
    Ok(())
}

/// The failover lock, for this process on the machine `name`. Nobody holds it yet.
fn failover_lock(
    store: &Arc<Store>,
    config: &Config,
    name: &str,
    (purpose, step): (&str, &str),
) -> Lock {
    let attempt = Attempt::new(&format!("{name}:{}", std::process::id()), purpose, step);
    let (lease, poll) = (config.failover.lock_lease.get(), config.failover.watch_interval.get());
    Lock::new(Arc::clone(store), attempt, LockOptions { lease, poll })
}

/// Checks that this machine can be changed, and keeps other commands from changing it until the result is dropped.
pub(crate) async fn begin() -> Result<Flock<File>, SetupError> {
    if !geteuid().is_root() {
        return Err(SetupError::NotRoot);
    }
    systemd::systemctl(&["list-unit-files", "pgcm-proxy.service"])
        .await
        .map_err(|_| SetupError::NotInstalled)?;
    alone()
}

/// The same without the checks.
pub(crate) fn alone() -> Result<Flock<File>, SetupError> {
    let directory = File::open(place::DIRECTORY).map_err(|_| SetupError::NotInstalled)?;
    Flock::lock(directory, FlockArg::LockExclusiveNonblock).map_err(|_| SetupError::Busy)
}
