//! Puts a machine back, as far as its record lists changes. Each part can be repeated.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcm_system::{
    files::{self, Owner},
    ownership,
    user::Identity,
};

use crate::{
    agent::proxy::{edits::is_marked, render::LAST_GOOD, route::Route},
    config::{Config, load, source::sha256},
    machine::{MachineError, place::Place, systemd::systemctl},
    manager::profile,
    model::AgentKind,
    setup::{
        error::SetupError, leave::last_clients::LastClients, listing, record::Record, store_access,
        units::STAND_IN,
    },
    wiring,
};

/// Undoes what the record of `place` lists, if there is one. Starts the watch over the `last` clients.
///
/// # Errors
/// The first part that fails. The record stays, so that the next command continues.
pub(crate) async fn run(place: &Place, last: Option<&LastClients>) -> Result<(), SetupError> {
    let Some(record) = Record::read(place)? else { return Ok(()) };
    let undone = put_back(place, &record, last).await;
    if let Some(before) = &record.before {
        return return_to(before, place, undone).await;
    }
    undone?;
    files::remove(&place.record()).map_err(MachineError::change(&place.record()))?;
    if *place != Place::default() {
        let _ = fs::remove_dir(place.directory());
    }
    Ok(systemctl(&["daemon-reload"]).await?)
}

/// Starts the agents that the machine had `before`, also if not all is `undone`. Clients depend on them.
async fn return_to(
    before: &Record,
    place: &Place,
    undone: Result<(), SetupError>,
) -> Result<(), SetupError> {
    let mut results = vec![systemctl(&["daemon-reload"]).await];
    for unit in before.agents(place) {
        // It may have failed too often.
        let _ = systemctl(&["reset-failed", &unit]).await;
        results.push(systemctl(&["restart", &unit]).await);
    }
    undone?;
    results.into_iter().collect::<Result<(), _>>()?;
    before.write(place)?;
    // Without the store, the next `pgcm join` corrects its list.
    let _ = listing::renew(place, before, false).await;
    Ok(())
}

async fn put_back(
    place: &Place,
    record: &Record,
    last: Option<&LastClients>,
) -> Result<(), SetupError> {
    let (user, (old, written)) = (Identity::of(&record.user)?, &record.config);
    record.changes.stop_units().await?;
    // It would write PgBouncer's files again.
    if record.before.as_ref().is_some_and(|it| it.machine.agents.contains(&AgentKind::Proxy)) {
        systemctl(&["stop", &place.unit(AgentKind::Proxy)]).await?;
    }
    // The proxy has just started it. A package of an earlier version does not have it.
    let _ = systemctl(&["stop", &place.unit(STAND_IN)]).await;
    let file = place.config();
    let text = files::read_commented(&file).ok();
    // No daemon has started before the new configuration was there, or after it was gone.
    if let Some(text) = text.filter(|text| Some(text) != old.as_ref() || sha256(text) == *written) {
        let config = load::load(&file)?;
        let reloads = last.is_none_or(|it| !it.is_forwarding);
        user.during(free_pgbouncer(record, &config, reloads))
            .await
            .map_err(MachineError::Switch)??;
        if let Some(last) = last {
            last.start(place, &user).await?;
        }
        if !record.is_without_etcd && record.before.is_none() {
            leave_cluster(record, &config, &user).await?;
        }
        if sha256(&text) != *written {
            files::replace(&files::beside(&file, ".before-leave"), text, Owner::Writer)?;
        }
        match old {
            Some(old) => files::replace(&file, old, Owner::Kept)?,
            None => files::remove(&file).map_err(MachineError::change(&file))?,
        }
    }
    // The user removes its files while it still has their directories.
    record.changes.remove_files(&user).await?;
    Ok(record.owners.iter().try_for_each(|owner| give_back(place, &user, owner))?)
}

/// If another cluster has files in that directory, it gives it back when it leaves.
fn give_back(
    place: &Place,
    user: &Identity,
    owner: &(PathBuf, u32, u32),
) -> Result<(), MachineError> {
    let (path, uid, gid) = owner;
    let is_there = |file: &Path| {
        file.parent().is_some_and(|it| it == path || it.canonicalize().is_ok_and(|it| it == *path))
    };
    let is_heir = |(other, record): &(Place, Record)| {
        other != place && record.adopted.iter().any(|it| is_there(&it.target))
    };
    let Some((other, mut record)) = Record::all()?.into_iter().find(is_heir) else {
        return ownership::give_back(path, user, *uid, *gid).map_err(MachineError::change(path));
    };
    record.owners.push(owner.clone());
    record.write(&other)
}

async fn free_pgbouncer(record: &Record, config: &Config, reloads: bool) -> Result<(), SetupError> {
    for adopted in &record.adopted {
        if is_marked(&files::read_commented(&adopted.target)?) {
            files::replace(&adopted.target, &adopted.original, Owner::Kept)?;
        }
        for path in [files::beside(&adopted.target, LAST_GOOD), Route::file(&adopted.target)] {
            files::remove(&path).map_err(|source| MachineError::Change { path, source })?;
        }
    }
    for console in wiring::consoles(config).iter().filter(|_| reloads && !record.adopted.is_empty())
    {
        let Some(session) = console.connect_if_running().await? else {
            // It reads the files when it starts.
            continue;
        };
        // A reload would end them, and PgBouncer would refuse queries until its next login.
        session.await_logins(|_| true).await?;
        session.reload().await?;
    }
    Ok(())
}

async fn leave_cluster(
    record: &Record,
    config: &Config,
    user: &Identity,
) -> Result<(), SetupError> {
    let (store, own) = (store_access::connect(config, user).await?, &record.machine);
    store.remove_machine(&own.name).await?;
    if own.is_node() {
        let is_other =
            |agent: &String| agent.strip_suffix("/supervise").is_some_and(|host| host != own.name);
        let is_last = !store.agents().await?.iter().any(is_other)
            && !store.machines().await?.iter().any(|it| it.is_node());
        profile::of(config.manager)
            .setup()
            .leave(config, is_last)
            .await
            .map_err(SetupError::Manager)?;
    }
    if !record.keeps_keys && store.hosts().await?.iter().all(|it| *it == own.name) {
        store.clear().await?;
    }
    Ok(())
}
