//! Ensures that only one cluster controls a PgBouncer.
//!
//! PAUSE and RESUME apply to all databases of a PgBouncer. A second cluster would end the pause of the first one, and
//! the first one would hold the clients of the second.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};

use crate::model::AgentKind;

/// Only the user of pgcm can create files there. The units create this directory.
pub const DIRECTORY: &str = "/run/pgcm";

/// The error for a PgBouncer that another process controls.
#[derive(Debug, thiserror::Error)]
#[error(
    "another `pgcm {kind}` controls the PgBouncer at {socket}, probably for another cluster; run one PgBouncer for each \
     cluster, and set pgbouncer.admin-sockets"
)]
pub struct InUse {
    kind: AgentKind,
    socket: PathBuf,
}

/// The locks on the PgBouncers of this process. The kernel releases them when the process ends.
#[derive(Debug, Default)]
pub struct Exclusive {
    _locks: Vec<Flock<File>>,
}

impl Exclusive {
    /// Locks the PgBouncers with these admin `sockets` for an agent of this `kind`. Supervise and proxy of one cluster
    /// share them.
    ///
    /// If `directory` is missing or cannot be used, there is no protection.
    ///
    /// # Errors
    /// If another process of the same kind has locked one of them.
    pub fn lock(directory: &Path, kind: AgentKind, sockets: &[PathBuf]) -> Result<Self, InUse> {
        let mut locks = Vec::new();
        for socket in sockets {
            let Ok(file) = open(&file(directory, kind, socket, "lock")) else { continue };
            match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => locks.push(lock),
                Err((_, Errno::EWOULDBLOCK)) => return Err(InUse { kind, socket: socket.clone() }),
                Err(_) => {}
            }
        }
        Ok(Self { _locks: locks })
    }
}

/// The file with this `ending` that belongs to the agent of this `kind` for the PgBouncer at `socket`.
pub fn file(directory: &Path, kind: AgentKind, socket: &Path, ending: &str) -> PathBuf {
    // The same socket can have several paths, such as /run and /var/run.
    let real = socket.parent().and_then(|parent| parent.canonicalize().ok());
    let real = real.zip(socket.file_name()).map_or(socket.to_owned(), |(dir, name)| dir.join(name));
    let name = real.display().to_string().replace('/', "-");
    directory.join(format!("{kind}{name}.{ending}"))
}

fn open(path: &Path) -> io::Result<File> {
    // Another user may have created it.
    File::open(path).or_else(|_| {
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o644).open(path)
    })
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    #[test]
    fn a_pgbouncer_belongs_to_one_agent_of_each_kind() {
        let dir = tempfile::tempdir().expect("a directory");
        let sockets = ["6432", "6433"].map(|port| dir.path().join(port));
        let lock = |kind, sockets| Exclusive::lock(dir.path(), kind, sockets);
        let first = lock(AgentKind::Proxy, &sockets[..1]).expect("free");
        let error = lock(AgentKind::Proxy, &sockets).expect_err("taken").to_string();
        assert!(error.says("another `pgcm proxy`") && error.contains("6432"), "{error}");
        lock(AgentKind::Supervise, &sockets).expect("shared with the other kind");
        lock(AgentKind::Proxy, &sockets[1..]).expect("another PgBouncer");
        drop(first);
        lock(AgentKind::Proxy, &sockets).expect("free again");
    }
}
