//! What `pgcm init` or `join` has changed on this machine: the file `joined.json`.

use std::path::{Path, PathBuf};

use pgcm_system::files;
use serde::{Deserialize, Serialize};

use crate::{
    agent::proxy::edits::is_marked,
    config::source::sha256,
    machine::{MachineError, changes::Changes, place::Place, record},
    model::{Machine, invitation::Front},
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
    /// What led to the primary when the machine joined. Earlier versions did not keep that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fronts: Option<Vec<Front>>,
    /// The record from before, while a machine that has joined gets another PgBouncer. Then this one lists only what is added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Box<Record>>,
}

impl Record {
    /// `None` unless a command has begun to set pgcm up at `place`.
    pub(crate) fn read(place: &Place) -> Result<Option<Self>, MachineError> {
        record::read(&place.record())
    }

    /// That of the machine, if it has joined with the configuration `file`. Only root can read it.
    pub(super) fn of_joined(file: &Path) -> Option<(Place, Self)> {
        let place = Place::of(Some(file)).ok()?;
        let record = Self::read(&place).ok()?.filter(|it| it.is_complete)?;
        Some((place, record))
    }

    /// The records of all clusters of this machine, each with its place.
    pub(crate) fn all() -> Result<Vec<(Place, Self)>, MachineError> {
        let with_record =
            |place| Self::read(&place).map(|it| it.map(|record| (place, record))).transpose();
        Place::all().into_iter().filter_map(with_record).collect()
    }

    /// The record after all its changes were made.
    pub(super) fn completed(&self) -> Self {
        let Some(before) = &self.before else { return Self { is_complete: true, ..self.clone() } };
        let mut all = Self { machine: self.machine.clone(), ..(**before).clone() };
        // Otherwise the operator has edited the configuration, and `pgcm leave` keeps a copy of it.
        if self.config.0.as_deref().is_some_and(|it| sha256(it) == before.config.1) {
            all.config.1.clone_from(&self.config.1);
        }
        all.changes.units.extend_from_slice(&self.changes.units);
        all.changes.created.extend_from_slice(&self.changes.created);
        all.owners.extend_from_slice(&self.owners);
        let system_identifier = Some(self.system_identifier.clone());
        let own =
            |it: &Adopted| Adopted { system_identifier: system_identifier.clone(), ..it.clone() };
        all.adopted.extend(self.adopted.iter().map(own));
        all
    }

    /// Those adopted files of PgBouncer that are now the work of a proxy.
    pub(super) fn written(&self) -> impl Iterator<Item = &PathBuf> {
        let targets = self.adopted.iter().map(|it| &it.target);
        targets.filter(|it| files::read_commented(it).is_ok_and(|text| is_marked(&text)))
    }

    /// The units of its agents.
    pub(super) fn agents(&self, place: &Place) -> Vec<String> {
        self.machine.agents.iter().map(|it| place.unit(it)).collect()
    }

    /// Those that ran before these changes.
    pub(super) fn earlier_agents(&self, place: &Place) -> Vec<String> {
        self.before.iter().flat_map(|it| it.agents(place)).collect()
    }

    pub(super) fn write(&self, place: &Place) -> Result<(), MachineError> {
        record::write(&place.record(), self)
    }
}
