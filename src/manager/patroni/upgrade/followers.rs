//! The programs that find the primary by Patroni's keys: vip-manager, and confd for HAProxy.
//!
//! While the new cluster gets the old scope, that has no keys. These programs would then take the address or all servers away
//! from clients, whom PgBouncer can serve on any node. So they stand still meanwhile.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_system::{
    files::{self, Owner},
    proc, running,
    user::FIRST_PERSON,
};

use crate::{
    machine::systemd::{self, systemctl},
    manager::{
        ManagerError,
        patroni::{upgrade::is_active, vip_manager},
        upgrade::{Phase, Site},
    },
};

/// After this time they go on by themselves.
const EXPIRY: &str = "--on-active=10min";

/// Those of this machine. Only the templates of a confd say what it follows, so each one counts.
async fn all(site: &Site<'_>) -> Vec<Pid> {
    let confd =
        running::of("confd").into_iter().filter(|it| it.uid < FIRST_PERSON).map(|it| it.pid);
    let all =
        vip_manager::of(&site.layout.cluster).await.into_iter().map(|(pid, _)| pid).chain(confd);
    all.map(|pid| Pid::from_raw(pid.cast_signed())).collect()
}

fn signal(all: &[Pid], signal: Signal) {
    for pid in all {
        // It may have ended.
        let _ = kill(*pid, signal);
    }
}

fn timer(site: &Site<'_>) -> String {
    format!("pgcm-upgrade-thaw-{}", site.name)
}

/// Stops them. Once the old cluster has stopped here, those whose time has expired go on: they have seen the keys go.
pub(super) async fn freeze(site: &Site<'_>) -> Result<(), ManagerError> {
    let (all, done) = (all(site).await, site.root_file("frozen"));
    let pids = Vec::from_iter(all.iter().map(Pid::to_string)).join(" ");
    let mark = format!("{pids} in {}", proc::boot());
    let is_done = files::read(&done).is_ok_and(|it| it == mark)
        && (site.phase >= Phase::Retired || is_active(&format!("{}.timer", timer(site))).await?);
    if all.is_empty() || is_done {
        return Ok(());
    }
    thaw(site).await;
    let script = format!("kill -CONT {pids}");
    systemd::detach(
        &["--collect", "--unit", &timer(site), EXPIRY],
        &["/bin/sh", "-c", &script],
        systemd::LIMIT,
    )
    .await?;
    signal(&all, Signal::SIGSTOP);
    Ok(files::replace(&done, mark, Owner::Writer)?)
}

pub(super) async fn thaw(site: &Site<'_>) {
    signal(&all(site).await, Signal::SIGCONT);
    // It may not exist.
    let _ = systemctl(&["stop", &format!("{}.timer", timer(site))]).await;
}
