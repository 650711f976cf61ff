//! The files and directories that `pgcm proxy` must own, to replace PgBouncer's files.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use pgcm_system::{ownership::Pinned, user::Identity};

use crate::{machine::MachineError, setup::error::SetupError};

/// A file or directory that the user of the services is to get.
#[derive(Debug)]
pub struct Loan {
    /// What was judged. The user may change the path while the operator reads the plan.
    pinned: Pinned,
    /// Its path without links, its present user and its present group.
    pub owner: (PathBuf, u32, u32),
}

impl Loan {
    fn of(pinned: Pinned) -> io::Result<Self> {
        let found = pinned.metadata()?;
        Ok(Self { owner: (pinned.real_path()?, found.uid(), found.gid()), pinned })
    }

    pub fn give_to(&self, user: &Identity) -> Result<(), MachineError> {
        self.pinned.give(user.uid, user.gid).map_err(MachineError::change(&self.owner.0))
    }
}

/// What `user` lacks to replace the files `targets`. Changes nothing.
///
/// # Errors
/// [`SetupError::SharedDirectory`] if that user would need a directory that is not PgBouncer's own.
pub async fn loans(targets: &[&Path], user: &Identity) -> Result<Vec<Loan>, SetupError> {
    let mut all: Vec<Loan> = Vec::new();
    for target in targets {
        // As that user, so that it gains no file that it cannot read already.
        let opened = user.during(async { open(target) }).await.map_err(MachineError::Switch)?;
        let (file, directory) = opened.map_err(MachineError::change(target))?;
        let (path, uid, _) = &directory.owner;
        if *uid != user.uid && !is_pgbouncers(path) {
            return Err(SetupError::SharedDirectory(path.clone()));
        }
        let file = file.filter(|it| (it.owner.1, it.owner.2) != (user.uid, user.gid));
        for loan in file.into_iter().chain(Some(directory).filter(|it| it.owner.1 != user.uid)) {
            if all.iter().all(|known| known.owner != loan.owner) {
                all.push(loan);
            }
        }
    }
    Ok(all)
}

/// Whether `directory` is PgBouncer's own, or directly below it. One with drop-ins for its unit is not.
fn is_pgbouncers(directory: &Path) -> bool {
    let names = Vec::from_iter(directory.iter().rev().map(|name| name.to_string_lossy()));
    names.iter().take(2).any(|name| name.contains("bouncer"))
        && names.iter().all(|name| name != "systemd")
}

/// The file `target`, unless it is a link, and its directory.
fn open(target: &Path) -> io::Result<(Option<Loan>, Loan)> {
    let directory = Pinned::directory(target.parent().unwrap_or(target))?;
    let file = directory.own_file(target.file_name().unwrap_or_default().as_ref())?;
    Ok((file.map(Loan::of).transpose()?, Loan::of(directory)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_pgbouncer_may_change_their_owner() {
        let all = [
            "/etc/pgbouncer",
            "/etc/pgbouncer/conf.d",
            "/etc",
            "/etc/systemd/system/pgbouncer.service.d",
        ];
        assert_eq!(all.map(|it| is_pgbouncers(it.as_ref())), [true, true, false, false]);
    }
}
