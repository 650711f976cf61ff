//! New files and units: how they are planned, made and removed. Each part of the removal can be repeated.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use pgcm_system::{
    files::{self, Owner},
    ownership::change_at,
    user::Identity,
};
use serde::{Deserialize, Serialize};

use crate::machine::{MachineError, systemd::systemctl};

/// What a command adds to this machine. After a kill, each part may be missing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Changes {
    /// In the order of their start.
    pub units: Vec<String>,
    /// Files and directories that did not exist, in the order of their creation.
    pub created: Vec<PathBuf>,
}

impl Changes {
    /// Lists the `units`, and each of the `files` after its directories that do not exist yet. Changes nothing.
    ///
    /// # Errors
    /// If one of the files exists.
    pub(crate) fn plan<'a>(
        units: Vec<String>,
        files: impl Iterator<Item = &'a PathBuf>,
    ) -> Result<Self, MachineError> {
        let mut all: Vec<PathBuf> = Vec::new();
        for file in files {
            if file.exists() {
                return Err(MachineError::Occupied(file.clone()));
            }
            let missing: Vec<&Path> = file
                .ancestors()
                .take_while(|it| !it.exists() && !all.iter().any(|known| known == it))
                .collect();
            all.extend(missing.into_iter().rev().map(Path::to_owned));
        }
        Ok(Self { units, created: all })
    }

    /// Enables and starts the units. Write their files first.
    pub(crate) async fn start_units(&self) -> Result<(), MachineError> {
        systemctl(&["daemon-reload"]).await?;
        for unit in &self.units {
            systemctl(&["enable", "--now", unit]).await?;
        }
        Ok(())
    }

    /// Stops and disables the units, the last one first.
    pub(crate) async fn stop_units(&self) -> Result<(), MachineError> {
        for unit in self.units.iter().rev() {
            systemctl(&["disable", "--now", unit]).await?;
        }
        Ok(())
    }

    /// Removes what was created, as `user` wherever that user could have changed the path.
    pub(crate) async fn remove_files(&self, user: &Identity) -> Result<(), MachineError> {
        for path in self.created.iter().rev() {
            // A directory stays if the operator has put something there.
            let remove = |_| {
                if path.is_dir() { fs::remove_dir(path).or(Ok(())) } else { files::remove(path) }
            };
            let removed = change_at(path, user, remove).await.map_err(MachineError::Switch)?;
            removed.map_err(MachineError::change(path))?;
        }
        Ok(())
    }
}

/// A file that the user of the services can read.
pub(crate) struct NewFile {
    pub path: PathBuf,
    pub text: String,
    pub mode: u32,
    /// Otherwise that user owns it.
    pub is_roots: bool,
}

impl NewFile {
    pub(crate) fn secret(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o600, is_roots: false }
    }

    pub(crate) fn public(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o644, is_roots: true }
    }

    /// Writes the file and its directories, as `user` wherever that user could have changed the path.
    pub(crate) async fn write(&self, user: &Identity) -> Result<(), MachineError> {
        let Self { path, text, mode, is_roots } = self;
        let write = |is_root: bool| {
            let directory = path.parent().unwrap_or(path);
            files::create_public_dir(directory).map_err(MachineError::change(directory))?;
            let is_roots = *is_roots && is_root;
            // Only a file that others cannot read needs the group.
            let gid = if mode & 0o044 == 0o040 || !is_roots { user.gid } else { 0 };
            let owner = Owner::User { uid: if is_roots { 0 } else { user.uid }, gid };
            Ok(files::replace_with_mode(path, text, owner, Some(Permissions::from_mode(*mode)))?)
        };
        change_at(path, user, write).await.map_err(MachineError::Switch)?
    }
}
