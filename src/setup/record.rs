//! What `pgcm init` or `join` has changed on this machine: the file `joined.json`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{
    machine::{MachineError, changes::Changes, place::Place, record},
    model::Machine,
    setup::pooler::edit::Adopted,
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
    #[serde(flatten)]
    pub changes: Changes,
    /// The old text of pgcm's configuration, and the checksum of the new one.
    pub config: (Option<String>, String),
    /// What has got another owner, with its old user and group.
    pub owners: Vec<(PathBuf, u32, u32)>,
    pub adopted: Vec<Adopted>,
}

impl Record {
    /// `None` unless a command has begun to set pgcm up at `place`.
    pub(crate) fn read(place: &Place) -> Result<Option<Self>, MachineError> {
        record::read(&place.record())
    }

    /// The records of all clusters of this machine, each with its place.
    pub(crate) fn all() -> Result<Vec<(Place, Self)>, MachineError> {
        let with_record =
            |place| Self::read(&place).map(|it| it.map(|record| (place, record))).transpose();
        Place::all().into_iter().filter_map(with_record).collect()
    }

    pub(super) fn write(&self, place: &Place) -> Result<(), MachineError> {
        record::write(&place.record(), self)
    }
}
