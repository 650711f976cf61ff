//! What `pgcm init` or `join` has changed on this machine: the file `joined.json`.

use std::{
    fs::Permissions,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::PathBuf,
};

use pgcm_system::files::{self, Owner};
use serde::{Deserialize, Serialize};

use crate::{
    model::{Machine, format},
    setup::{error::SetupError, place::Place, pooler::edit::Adopted},
};

/// It is written before the first change. Each change that it lists may be missing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// False while the machine joins or leaves. The next command then puts it back.
    pub is_complete: bool,
    /// The machine leaves although etcd does not answer, so what it has there stays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_without_etcd: bool,
    /// The machine leaves with `--stay-at-primary`, which also holds for the command that continues.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_at_primary: bool,
    pub machine: Machine,
    pub system_identifier: String,
    /// The pin of the tokens of its cluster.
    pub pin: String,
    /// The user of pgcm's services.
    pub user: String,
    /// Whether etcd had keys of pgcm that must stay.
    pub keeps_keys: bool,
    /// In the order of their start.
    pub units: Vec<String>,
    /// Files and directories that did not exist, in the order of their creation.
    pub created: Vec<PathBuf>,
    /// The old text of pgcm's configuration, and the checksum of the new one.
    pub config: (Option<String>, String),
    /// What has got another owner, with its old user and group.
    pub owners: Vec<(PathBuf, u32, u32)>,
    pub adopted: Vec<Adopted>,
}

impl Record {
    /// Root removes files and changes owners as the record says, so it must be root's own.
    pub(crate) fn read(place: &Place) -> Result<Option<Self>, SetupError> {
        let path = place.record();
        let opened = files::open(&path).and_then(|file| {
            Ok((file.metadata().is_ok_and(|it| it.uid() == 0), files::read_opened(&path, file)?))
        });
        match opened {
            Ok((false, _)) => Err(SetupError::ForeignRecord(path)),
            Ok((true, text)) => serde_json::from_str(&text).map_err(|_| SetupError::Record(path)),
            Err(error) if error.is_missing() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Only root can read it, because PgBouncer's files may contain passwords.
    pub(super) fn write(&self, place: &Place) -> Result<(), SetupError> {
        let directory = place.directory();
        files::create_public_dir(&directory)
            .map_err(|source| SetupError::Change { path: directory, source })?;
        let mode = Some(Permissions::from_mode(0o600));
        Ok(files::replace_with_mode(&place.record(), format::encode(self), Owner::Writer, mode)?)
    }
}
