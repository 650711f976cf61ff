//! The programs that find the primary by Patroni's keys: vip-manager, and confd for HAProxy.
//!
//! While the new cluster gets the old scope, that has no keys. These programs would then take the address or all servers away
//! from clients, whom PgBouncer can serve on any node. So they stand still meanwhile.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_system::running;

use crate::{
    machine::{MachineError, systemd},
    manager::patroni::vip_manager,
};

/// After this time they go on by themselves.
const EXPIRY: &str = "--on-active=10min";

fn all(scope: &str) -> Vec<Pid> {
    let confd = running::of("confd").into_iter().map(|it| it.pid);
    let all = vip_manager::of(scope).into_iter().map(|(pid, _)| pid).chain(confd);
    all.map(|pid| Pid::from_raw(pid.cast_signed())).collect()
}

/// Stops those of this machine that follow the cluster `scope`.
pub(super) async fn freeze(scope: &str) -> Result<(), MachineError> {
    for pid in all(scope) {
        let command = ["/bin/sh", "-c", &format!("kill -CONT {pid}")];
        systemd::detach(&["--collect", EXPIRY], &command, systemd::LIMIT).await?;
        // It may have ended.
        let _ = kill(pid, Signal::SIGSTOP);
    }
    Ok(())
}

pub(super) fn thaw(scope: &str) {
    for pid in all(scope) {
        let _ = kill(pid, Signal::SIGCONT);
    }
}
