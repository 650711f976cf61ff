//! Compares the store's list of machines with what this machine remembers. A new etcd or namespace begins without it.
//!
//! No daemon repairs the list, because `pgcm leave NAME` must also hold for a machine that comes back.

use std::path::Path;

use pgcm_system::user::Identity;

use crate::{
    config::load,
    machine::place::Place,
    model::{Check, Finding, Machine},
    setup::{error::SetupError, record::Record, store_access},
};

/// Warns if the machine has joined with the configuration `file`, but is not `listed`. Only root can know that.
pub(crate) fn forgotten(file: &Path, listed: &[Machine]) -> Option<Finding> {
    let (_, record) = Record::of_joined(file)?;
    let name = &record.machine.name;
    let words = format!(
        "{name} has joined the cluster, but the store no longer lists it. So its certificate is not renewed, and a \
         failover does not notice if its agents are dead"
    );
    let remedy = "run `pgcm init` again on the node with the CA, and `pgcm join` on each other machine. They only \
                  write that list";
    (!listed.iter().any(|it| it.name == *name && it.key == record.machine.key))
        .then(|| Check::Certificate.warn(words, remedy))
}

/// Lists the machine of `record` again, if its entry is missing or out of date. Returns whether it was.
pub(crate) async fn renew(
    place: &Place,
    record: &Record,
    is_dry_run: bool,
) -> Result<bool, SetupError> {
    let config = load::load(&place.config())?;
    let store = store_access::connect(&config, &Identity::of(&record.user)?).await?;
    // The operator may have moved the CA.
    let signs = !config.api.ca_directory.as_os_str().is_empty();
    let own = Machine { signs, ..record.machine.clone() };
    // An entry with another key is that of a machine that has replaced this one.
    let is_settled = |it: &Machine| it.name == own.name && (it.key != own.key || *it == own);
    let is_due = !store.machines().await?.iter().any(is_settled);
    if is_due && !is_dry_run {
        store.add_machine(&own).await?;
    }
    Ok(is_due)
}
