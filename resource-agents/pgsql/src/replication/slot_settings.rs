//! The settings and connection options that replication slots need.

use slog::info;

use crate::{
    context::Agent,
    failure::Failure,
    postgres::{
        local::Local,
        settings::{Settings, SlotSettings},
        slot_sql::Slots,
    },
};

/// The slot settings, once the running server has shown what it allows.
///
/// `pgcm.conf` overrides the operator's files, so the usual limit must not be there if one of them has a limit.
pub(crate) async fn slot_settings_seen(
    agent: &Agent,
    local: &Local,
    found: &Slots,
    copies_logical: bool,
    ahead_of_logical: Vec<String>,
) -> Result<Option<SlotSettings>, Failure> {
    let Some(mut known) = agent.slot_settings() else { return Ok(None) };
    if known.wal_limit.is_none()
        && let Some(usual) = agent.postmaster.missing_wal_limit()
        && !local.has_own_wal_limit().await?
    {
        known.wal_limit = Some(usual);
    }
    let feedback = agent.copies_logical() && found.wal_level_logical;
    Ok(Some(SlotSettings { feedback, copies_logical, ahead_of_logical, ..known }))
}

/// Writes the settings and makes the server read them, if they differ from those in the file.
pub(crate) fn settle_slots(agent: &Agent, wanted: Option<SlotSettings>) -> Result<(), Failure> {
    let settings = agent.postmaster.settings();
    if settings.slots == wanted {
        return Ok(());
    }
    info!(agent.log, "changing the slot settings"; "event" => "agent.slots.settings",
        "settings" => ?wanted);
    agent.reconfigure(&Settings { slots: wanted, ..settings })
}
