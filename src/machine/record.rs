//! The file in which a command lists its changes before it makes them.

use std::{
    fs::Permissions,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use pgcm_system::files::{self, Owner};
use serde::{Serialize, de::DeserializeOwned};

use crate::{machine::MachineError, model::format};

/// `None` if there is no file at `path`. Root removes files and changes owners as a record says, so it must be root's own.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, MachineError> {
    let opened = files::open(path).and_then(|file| {
        Ok((file.metadata().is_ok_and(|it| it.uid() == 0), files::read_opened(path, file)?))
    });
    let Some((is_roots, text)) = files::optional(opened)? else { return Ok(None) };
    if !is_roots {
        return Err(MachineError::ForeignRecord(path.to_owned()));
    }
    serde_json::from_str(&text).map_err(|_| MachineError::Record(path.to_owned()))
}

/// Only root can read the file, because a `record` may quote passwords.
pub(crate) fn write(path: &Path, record: &impl Serialize) -> Result<(), MachineError> {
    let directory = path.parent().unwrap_or(path);
    files::create_public_dir(directory).map_err(MachineError::change(directory))?;
    let mode = Some(Permissions::from_mode(0o600));
    Ok(files::replace_with_mode(path, format::encode(record), Owner::Writer, mode)?)
}
