//! Changes the text of a file that belongs to the operator, and keeps its owner and its mode.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::unistd::{AccessFlags, access};
use pgcm_system::{
    files::{self, Owner},
    root::is_place_of_root,
    user::Identity,
};

use crate::machine::MachineError;

/// How many links in a row root follows.
const LINKS: usize = 8;

/// A file, and with whose rights it is replaced.
pub(crate) struct Editable<'a> {
    path: PathBuf,
    /// `None` for root.
    user: Option<&'a Identity>,
}

impl<'a> Editable<'a> {
    /// The file at `path`. Root replaces it only if the path `is_trusted`, the `user` can read it, and only root can
    /// change the way there.
    ///
    /// # Errors
    /// If nobody may replace it.
    pub(crate) async fn find(
        path: &Path,
        user: &'a Identity,
        is_trusted: bool,
    ) -> Result<Self, MachineError> {
        let mut path = path.to_owned();
        for _ in (0..LINKS).filter(|_| is_trusted) {
            let is_readable = user
                .during(async { files::open(&path).is_ok() })
                .await
                .map_err(MachineError::Switch)?;
            if is_readable && is_place_of_root(&path) {
                return Ok(Self { path, user: None });
            }
            let is_roots_link = is_place_of_root(&path.with_file_name(".pgcm"));
            let Some(target) = fs::read_link(&path).ok().filter(|_| is_roots_link) else { break };
            path = path.with_file_name("").join(target);
        }
        let is_writable =
            |it: &PathBuf| it.parent().is_some_and(|it| access(it, AccessFlags::W_OK).is_ok());
        let real = user.during(async { fs::canonicalize(&path).ok().filter(is_writable) });
        let real = real.await.map_err(MachineError::Switch)?;
        Ok(Self { path: real.ok_or(MachineError::ReadOnly(path))?, user: Some(user) })
    }

    /// Replaces the text by what `change` makes of it, unless that is the same.
    pub(crate) async fn edit<E: From<MachineError>>(
        &self,
        change: impl FnOnce(&str) -> Result<String, E>,
    ) -> Result<(), E> {
        let edit = |owner| {
            let old = files::read_commented(&self.path).map_err(MachineError::File)?;
            let new = change(&old)?;
            if new != old {
                files::replace(&self.path, new, owner).map_err(MachineError::File)?;
            }
            Ok(())
        };
        match self.user {
            Some(user) => {
                user.during(async { edit(Owner::Writer) }).await.map_err(MachineError::Switch)?
            }
            None => edit(Owner::Kept),
        }
    }
}
