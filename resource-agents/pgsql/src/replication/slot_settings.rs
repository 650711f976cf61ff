//! The settings and connection options that replication slots need.

use pgcm_postgres::conninfo;
use pgcm_system::shell;
use slog::info;

use crate::{
    cib::Address,
    context::{Agent, Failure},
    postgres::{
        local::Local,
        settings::{Settings, SlotSettings},
        slot::slot_name,
        slot_sql::Slots,
    },
};

/// The first version whose standbys copy logical slots.
const COPIES_LOGICAL: u32 = 17;

impl Agent {
    /// The slot settings that are known before the server runs.
    ///
    /// Copying logical slots is enabled later: some servers of version 17 end if it is enabled while
    /// `wal_level` does not allow it. Feedback stays as it was, because the copies are lost without it.
    pub(crate) fn slot_settings(&self) -> Option<SlotSettings> {
        self.parameters.replication_slots.then(|| SlotSettings {
            own: slot_name(&self.node).unwrap_or_default(),
            wal_limit: self.parameters.slot_wal_limit.clone(),
            feedback: self.copies_logical()
                && self.postmaster.settings().slots.is_some_and(|slots| slots.feedback),
            ..SlotSettings::default()
        })
    }

    /// The slot settings, once the running server has shown what it allows.
    ///
    /// `pgcm.conf` overrides the operator's files, so the usual limit must not be there if one of them has a limit.
    pub(crate) async fn slot_settings_seen(
        &self,
        local: &Local,
        found: &Slots,
        copies_logical: bool,
        ahead_of_logical: Vec<String>,
    ) -> Result<Option<SlotSettings>, Failure> {
        let Some(mut known) = self.slot_settings() else { return Ok(None) };
        if known.wal_limit.is_none()
            && let Some(usual) = self.postmaster.missing_wal_limit()
            && !local.has_own_wal_limit().await?
        {
            known.wal_limit = Some(usual);
        }
        let feedback = self.copies_logical() && found.wal_level_logical;
        Ok(Some(SlotSettings { feedback, copies_logical, ahead_of_logical, ..known }))
    }

    /// The operator's connection options, with the database that copying logical slots needs.
    pub(crate) fn conninfo_options(&self) -> String {
        let options = &self.parameters.conninfo_options;
        if self.copies_logical() && conninfo::get(options, "dbname").is_none() {
            return format!("{options} dbname=postgres");
        }
        options.clone()
    }

    pub(crate) fn copies_logical(&self) -> bool {
        self.parameters.sync_logical_slots && self.postmaster.major_version() >= COPIES_LOGICAL
    }

    /// Writes the settings and makes the server read them, if they differ from those in the file.
    pub(crate) fn settle_slots(&self, wanted: Option<SlotSettings>) -> Result<(), Failure> {
        let settings = self.postmaster.settings();
        if settings.slots == wanted {
            return Ok(());
        }
        info!(self.log, "changing the slot settings"; "event" => "agent.slots.settings",
            "settings" => ?wanted);
        self.reconfigure(&Settings { slots: wanted, ..settings })
    }

    /// How to create a standby again from the Postgres at `address`. The slot keeps the WAL meanwhile.
    pub(crate) fn rebuild(&self, node: &str, address: Address<'_>) -> String {
        let data = self.parameters.pgdata.display().to_string();
        let program = self.postmaster.program("pg_basebackup");
        let slot = slot_name(node).unwrap_or_default();
        let upstream = self.backup_conninfo(address);
        let command = [&program, "-D", &data, "-S", &slot, "-d", &upstream];
        let command = shell::line_as(&self.parameters.pgdba, &command);
        format!("on {node}, with the resource stopped there, move {data} away and run: {command}")
    }
}
